# The first daemon of a trial inside one Kubernetes cluster.
image: registry.example/isochrone:0.1.0
region: us-east
peer: {secret: us-east-peer, found: true, service: {type: ClusterIP}}
auth: {mode: none}
