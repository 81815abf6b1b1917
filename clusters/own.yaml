# A Ray cluster on your own machines. They need passwordless SSH, a shared disk and python3.14
# (on Debian and Ubuntu also python3.14-venv). Fill in their addresses and SHARED-DISK,
# then run in the project folder:
#
#   ray up -y clusters/own.yaml
#   ray exec --tmux clusters/own.yaml 'cd ~/fedscale && python sweeps/dfrost_eps.py --scale paper data.eval_size=500 --max-silence 3600'
#   ray down -y clusters/own.yaml      # only after the sweep has finished
#
# `ray up` needs rsync on all machines and adds one line to each ~/.bashrc; `--tmux` needs tmux on the
# head. `ray down` stops Ray on the head, and the workers exit about a minute later.
cluster_name: fedscale-own
min_workers: 2
max_workers: 2
idle_timeout_minutes: 60

provider:
    type: local
    head_ip: 10.0.0.1
    worker_ips: [10.0.0.2, 10.0.0.3]

auth:
    ssh_user: ubuntu
    ssh_private_key: ~/.ssh/id_ed25519

file_mounts:
    "~/fedscale": "."
# The nodes get data that Git ignores, but not what .dockerignore lists, such as .env and keys.
rsync_exclude: []
rsync_filter: [.dockerignore]

setup_commands:
    - >-
        (test -x ~/fedscale-venv/bin/python3.14 && test -x ~/fedscale-venv/bin/pip) ||
        python3.14 -m venv --clear ~/fedscale-venv
    - >-
        echo 'source ~/fedscale-venv/bin/activate;
        export RAY_AUTH_MODE=token FEDSCALE_RESULTS=file:///SHARED-DISK/fedscale' > ~/.fedscale.sh &&
        (grep -qs fedscale.sh ~/.bashrc || echo 'source ~/.fedscale.sh' >> ~/.bashrc)
    # The pip that comes with the system's Python may be years older than the pinned packages.
    - python -m pip install --quiet --no-input --upgrade pip
    # Add further extras (such as wandb) and packages here, so that every node gets them.
    - cd ~/fedscale && python -m pip install --quiet --no-input -c constraints.txt -e ".[language,huggingface]"
    - python -c 'import ray; assert ray.__version__ == "2.61.0", ray.__version__'

# Autoscaler 2, the default of `ray up`, never starts the workers of the `local` provider.
# Ray reports even that usage statistics are disabled, unless the report URL is empty.
head_start_ray_commands:
    - ray stop
    - >-
        export RAY_AUTH_MODE=token RAY_USAGE_STATS_ENABLED=0 RAY_USAGE_STATS_REPORT_URL=
        RAY_enable_autoscaler_v2=0; ulimit -n 65536;
        ray start --head --port=6379 --dashboard-host=127.0.0.1
        --autoscaling-config=~/ray_bootstrap_config.yaml

worker_start_ray_commands:
    - ray stop
    - >-
        export RAY_AUTH_MODE=token RAY_USAGE_STATS_ENABLED=0; ulimit -n 65536;
        ray start --address=$RAY_HEAD_IP:6379
