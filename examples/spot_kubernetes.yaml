# Four nodes of one run as a Kubernetes Job:
#
#     kubectl apply -f examples/spot_kubernetes.yaml
#
# Name an image that has GradientMail, PyTorch and examples/, and a ReadWriteMany volume claim.
# The volume holds the run, the checkpoints, and the weights that a failing node has rescued.
apiVersion: batch/v1
kind: Job
metadata:
  name: gradientmail
spec:
  completionMode: Indexed # a replacement gets the same index, and so the same name
  completions: 4
  parallelism: 4
  backoffLimit: 6
  podFailurePolicy: # preemptions do not count as failures
    rules:
      - action: Ignore
        onPodConditions:
          - type: DisruptionTarget
            status: "True"
      - action: Ignore
        onExitCodes:
          operator: In
          values: [143]
  template:
    spec:
      restartPolicy: Never
      terminationGracePeriodSeconds: 60
      containers:
        - name: node
          image: my-image
          # No shell in between: it would not pass SIGTERM on.
          command: [python, examples/spot.py, /shared/spot]
          args: [--node, "$(NODE)", --checkpoints, /shared/spot-checkpoints]
          env:
            - name: NODE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.annotations['batch.kubernetes.io/job-completion-index']
          volumeMounts:
            - name: shared
              mountPath: /shared
      volumes:
        - name: shared
          persistentVolumeClaim:
            claimName: my-claim
