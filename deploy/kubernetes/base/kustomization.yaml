# The rendered chart, for `kubectl apply --server-side -k`. Do not edit; set your image in an overlay.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [namespace.yaml, objects.yaml]
