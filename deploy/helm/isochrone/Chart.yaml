apiVersion: v2
name: isochrone
description: One daemon of Isochrone, a geo-distributed edge cache. Install one release for each daemon.
type: application
version: 0.6.0
appVersion: "0.6.0"
kubeVersion: ">=1.26.0-0" # one Service for TCP and UDP
