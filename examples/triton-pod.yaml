# Triton beside `release fetch --watch`, which loads each release and unloads a revoked one.
# Triton's ONNX backend is untested. See docs/onnx.md#triton-and-kserve.
apiVersion: v1
kind: Pod
metadata:
  name: lesions
  labels: {app: lesions, app.kubernetes.io/name: datavector-agent}  # Prometheus selects by the second label
spec:
  automountServiceAccountToken: false
  enableServiceLinks: false  # their variables would be taken for settings
  securityContext: {runAsNonRoot: true, runAsUser: 10001, fsGroup: 10001}
  containers:
    - name: triton
      image: nvcr.io/nvidia/tritonserver:24.10-py3
      command: [sh, -c, "mkdir -p /serving/models &&
        exec tritonserver --model-control-mode=explicit --model-repository=/serving/models"]
      env: [{name: NVIDIA_TF32_OVERRIDE, value: "0"}]  # thresholds are those of float32
      ports: [{name: http, containerPort: 8000}]
      readinessProbe: {httpGet: {path: /v2/models/lesions/ready, port: http}}
      volumeMounts: [{name: serving, mountPath: /serving}]
    - name: fetch
      image: registry.example.org/datavector-agent:0.24.0
      args: [release, fetch, --watch, --output=/serving, --triton=localhost:8000, --set=metrics_port=9090,
             --set=aggregator=merge.example.org:8443,
             --set=tls.certificate=/tls/tls.crt, --set=tls.key=/tls/tls.key, --set=tls.ca=/tls/ca.crt]
      ports: [{name: metrics, containerPort: 9090}]
      volumeMounts: [{name: serving, mountPath: /serving}, {name: tls, mountPath: /tls, readOnly: true}]
  volumes:
    - {name: serving, emptyDir: {}}
    - {name: tls, secret: {secretName: serving-tls}}  # datavector certs secret --read-only serving
