# One node as a SkyPilot managed spot job. Launch one job for each node, from the repository's root:
#
#     for node in 0 1 2 3; do
#         sky jobs launch -y -d -n node-$node examples/spot_skypilot.yaml \
#             --env NODE=$node --env BUCKET=my-bucket
#     done
#
# With num_nodes instead, one preemption would restart all of them.
name: gradientmail
workdir: .

resources:
  infra: aws
  cpus: 2+
  use_spot: true
  job_recovery:
    recover_on_exit_codes: [143]

envs:
  NODE:
  BUCKET:

# Only the checkpoints use the mount. The mailbox needs the bucket's own conditional writes.
file_mounts:
  /bucket:
    source: s3://${BUCKET}
    mode: MOUNT

setup: |
  pip install uv
  uv venv --python 3.12 ~/node
  uv pip install --python ~/node ".[torch,s3]"

run: |
  exec ~/node/bin/python examples/spot.py "s3://$BUCKET/spot" \
    --node "$NODE" --checkpoints /bucket/spot-checkpoints
