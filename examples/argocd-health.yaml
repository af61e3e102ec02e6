# Argo CD's health check for a MergePolicy. Add it to the ConfigMap argocd-cm.
data:
  resource.customizations.health.datavector.dev_MergePolicy: |
    local health = {status = "Progressing", message = "the operator has not seen it yet"}
    if obj.status == nil or obj.status.observedGeneration ~= obj.metadata.generation then
      return health
    end
    for _, condition in ipairs(obj.status.conditions or {}) do
      if condition.type == "Stalled" and condition.status == "True" then
        return {status = "Degraded", message = condition.message}
      elseif condition.type == "Ready" then
        health = {status = condition.status == "True" and "Healthy" or "Progressing", message = condition.message}
      end
    end
    return health
