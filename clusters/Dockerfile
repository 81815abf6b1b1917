# This tag has CUDA 12.1 and cuDNN 8, which go unused: PyTorch brings its own libraries.
FROM rayproject/ray:2.61.0-py314-gpu
# Ray reports even that usage statistics are disabled, unless the report URL is empty.
ENV RAY_USAGE_STATS_ENABLED=0 RAY_USAGE_STATS_REPORT_URL=""
# Without this file Ray's head node queries cloud metadata services.
RUN touch /home/ray/ray_bootstrap_config.yaml
# Create the folder as the image's user: WORKDIR may create it as root, and pip must write to it.
RUN mkdir /home/ray/fedscale
WORKDIR /home/ray/fedscale
RUN python -m pip install --no-input --no-cache-dir --upgrade pip
# This leaves out what .dockerignore lists, such as .env and keys.
COPY --chown=ray . .
# Add further extras (such as wandb) and packages here.
RUN pip install --no-input --no-cache-dir -c constraints.txt -e ".[language,huggingface]"
