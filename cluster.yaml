# A Ray cluster on AWS: an on-demand head node for the driver, and spot GPU workers for the clients.
#
# 1. Preview on your laptop: an estimated 75 GPU-hours.
#      python sweeps/dfrost_eps.py --scale paper data.eval_size=500 --dry-run
# 2. Start the cluster, and try two runs of one round.
#      pip install boto3
#      ray up -y cluster.yaml
#      ray exec cluster.yaml 'fedscale doctor --gpu'
#      ray exec cluster.yaml 'cd ~/fedscale && python sweeps/dfrost_eps.py --scale paper data.eval_size=500 merge.epsilon=0.01 rounds=1 --seeds 0 --name trial'
# 3. Start the real sweep, and check on it until it has ended.
#      ray exec --tmux cluster.yaml 'cd ~/fedscale && python sweeps/dfrost_eps.py --scale paper data.eval_size=500 --max-silence 3600'
#      ray exec cluster.yaml 'fedscale watch --once'
# 4. Copy the results to your laptop, with the AWS CLI.
#      aws s3 sync s3://YOUR-BUCKET/fedscale results
#      fedscale report results --sweep dfrost_eps
# 5. Stop paying.
#      ray down -y cluster.yaml
#
# The real sweep uses up to eight paid GPUs. Run the commands in the project folder, with its
# environment active and AWS credentials configured. Before the first `ray up`:
# 1. Request a GPU quota. New accounts have 0, so workers never start. In "Service Quotas" for Amazon
#    EC2, raise "All G and VT Spot Instance Requests" by 4 per GPU. To avoid preemption, raise
#    "Running On-Demand G and VT instances" instead and remove the `spot` line below.
# 2. Replace YOUR-BUCKET below.
# 3. Create two EC2 roles, and thereby instance profiles of the same names, with these permissions:
#      fedscale-head    AmazonEC2FullAccess, AmazonSSMReadOnlyAccess, iam:PassRole for fedscale-worker,
#                       reading and writing the bucket
#      fedscale-worker  reading and writing the bucket
# This prints the sweep's output: ray exec cluster.yaml 'tmux capture-pane -p -J -S -'
# If the head node is lost, the workers cost money until `ray down`.
# Repeating `ray up` restarts Ray on the head and stops a running sweep, unless you add `--no-restart`.
cluster_name: fedscale
max_workers: 8
upscaling_speed: 1.0
idle_timeout_minutes: 10

provider:
    type: aws
    region: us-east-1
    cache_stopped_nodes: false

auth:
    ssh_user: ubuntu

available_node_types:
    head:
        # CPU: 0 keeps clients off the machine that the whole sweep depends on.
        resources: {"CPU": 0, "GPU": 0}
        min_workers: 0
        max_workers: 0
        node_config:
            InstanceType: m6i.xlarge
            # The region's latest Ubuntu 26.04 image with the NVIDIA driver and Python 3.14.
            ImageId: &image resolve:ssm:/aws/service/deeplearning/ami/x86_64/base-oss-nvidia-driver-gpu-ubuntu-26.04/latest/ami-id
            IamInstanceProfile: {Name: fedscale-head}
            BlockDeviceMappings: &disk
                - DeviceName: /dev/sda1
                  Ebs: {VolumeSize: 100, VolumeType: gp3}
    gpu:
        # Ray uses these values instead of detecting them; update them with the instance type.
        resources: {"CPU": 4, "GPU": 1}
        min_workers: 0
        max_workers: 8
        node_config:
            # Ray tries every zone, but no other type. If none is available, use g6.xlarge.
            InstanceType: g5.xlarge
            ImageId: *image
            IamInstanceProfile: {Name: fedscale-worker}
            BlockDeviceMappings: *disk
            InstanceMarketOptions: {MarketType: spot}  # without this line: on-demand

head_node_type: head

# Copy the project folder to every node. Ray copies its token itself, unless it is listed here.
file_mounts:
    "~/fedscale": "."
# The nodes get data that Git ignores, but not what .dockerignore lists, such as .env and keys.
rsync_exclude: []
rsync_filter: [.dockerignore]

setup_commands:
    # Ray runs these commands on a terminal at which nobody types, so none may ask a question.
    - >-
        (test -x ~/fedscale-venv/bin/python3.14 && test -x ~/fedscale-venv/bin/pip) ||
        python3.14 -m venv --clear ~/fedscale-venv ||
        (sudo apt-get -qq update && sudo DEBIAN_FRONTEND=noninteractive NEEDRESTART_SUSPEND=1
        apt-get -qq -y -o DPkg::Lock::Timeout=300 install python3.14-venv
        && python3.14 -m venv --clear ~/fedscale-venv)
    # Set the environment, authentication and results location for every shell, including `ray exec`.
    - >-
        echo 'source ~/fedscale-venv/bin/activate;
        export RAY_AUTH_MODE=token FEDSCALE_RESULTS=s3://YOUR-BUCKET/fedscale' > ~/.fedscale.sh &&
        (grep -qs fedscale.sh ~/.bashrc || echo 'source ~/.fedscale.sh' >> ~/.bashrc)
    # The image's CUDA folders hold another cuDNN than PyTorch's, which makes convolutions fail.
    - >-
        echo 'export LD_LIBRARY_PATH=$(echo "$LD_LIBRARY_PATH" | tr : "\n" |
        grep -v ^/usr/local/cuda | paste -sd :)' >> ~/.fedscale.sh
    # The pip that comes with the system's Python may be years older than the pinned packages.
    - python -m pip install --quiet --no-input --upgrade pip
    # Add further extras (such as wandb) and packages here, so that every node gets them.
    - cd ~/fedscale && python -m pip install --quiet --no-input -c constraints.txt boto3==1.45.15 -e ".[language,huggingface]"
    - python -c 'import importlib.metadata as m; assert m.version("ray") == "2.61.0", m.version("ray")'
head_setup_commands: []  # Ray's default would call pip again, without the pinned versions.

# Ray reports even that usage statistics are disabled, unless the report URL is empty.
head_start_ray_commands:
    - ray stop
    - >-
        export RAY_AUTH_MODE=token RAY_USAGE_STATS_ENABLED=0 RAY_USAGE_STATS_REPORT_URL=;
        ulimit -n 65536;
        ray start --head --port=6379 --dashboard-host=127.0.0.1
        --autoscaling-config=~/ray_bootstrap_config.yaml

worker_start_ray_commands:
    - ray stop
    - >-
        export RAY_AUTH_MODE=token RAY_USAGE_STATS_ENABLED=0; ulimit -n 65536;
        ray start --address=$RAY_HEAD_IP:6379
