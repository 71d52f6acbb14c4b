apiVersion: v2
name: redlockd
description: redlockd proxies in front of an existing Redis
version: 0.3.0
appVersion: 0.3.0
