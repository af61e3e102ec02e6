"""`datavector serve`: an inference server for releases (the folders of published models).

It accepts plain image files, and tensors in the "v2" inference protocol of KServe and Triton.

| module | purpose |
|---|---|
| `server` | the process |
| `model_pool` | the loaded models, and dynamic batching |
| `release_watcher` | polls a folder for new and revoked releases |
| `http`, `grpc_service` | the endpoints (Starlette on uvicorn, and grpcio) |
| `v2_protocol` | tensors and metadata of the v2 protocol |
| `middleware`, `auth` | upload queues, timeouts and cancellation; tokens and TLS |
| `request_files`, `memory_budget` | uploaded files and zip archives; the memory that requests share |
| `web_ui`, `prediction_page` | the web UI |
| `metrics` | Prometheus metrics |
"""
