# Run a sweep as a KubeRay job (operator 1.5.1 or newer). Replace YOUR-REGISTRY and YOUR-BUCKET, then
# run in the project folder:
#   docker build -t YOUR-REGISTRY/fedscale -f clusters/Dockerfile . && docker push YOUR-REGISTRY/fedscale
#   kubectl create -f clusters/kuberay.yaml          # prints the job's name, fedscale-…
#   kubectl logs --follow job/fedscale-…             # when the cluster has started, minutes later
# The GPU nodes need NVIDIA driver 580 or later, although the image also starts on older ones.
# The pods must be allowed to read and write the bucket: on EKS and GKE give a service account that
# permission, and set `serviceAccountName` in both pod specs.
apiVersion: ray.io/v1
kind: RayJob
metadata:
  generateName: fedscale-
spec:
  # Use a single command, without &&, ; or cd: KubeRay pastes this into the submitter pod's shell, which
  # sends only the first command to the head. It runs in /home/ray/fedscale.
  entrypoint: >-
    python /home/ray/fedscale/sweeps/dfrost_eps.py --scale paper data.eval_size=500 --max-silence 3600
    --results s3://YOUR-BUCKET/fedscale
  shutdownAfterJobFinishes: true
  rayClusterSpec:
    rayVersion: "2.61.0"
    enableInTreeAutoscaling: true
    authOptions: {mode: token}
    headGroupSpec:
      # Zero CPUs keeps client workers off the head node.
      rayStartParams: {num-cpus: "0"}
      template:
        spec:
          containers:
            - name: ray-head
              image: &image YOUR-REGISTRY/fedscale
              resources:
                limits: {cpu: "4", memory: 16Gi}
                requests: {cpu: "4", memory: 16Gi}
    workerGroupSpecs:
      - groupName: gpu
        # At least one is required: a run's resource request is checked against the live nodes.
        replicas: 1
        minReplicas: 1
        maxReplicas: 8
        template:
          spec:
            containers:
              - name: ray-worker
                image: *image
                # The worker may cache inputs in a third of this memory, and the sweep above needs
                # 7.7 GB for them.
                resources:
                  limits: {cpu: "4", memory: 24Gi, nvidia.com/gpu: "1"}
                  requests: {cpu: "4", memory: 24Gi, nvidia.com/gpu: "1"}
