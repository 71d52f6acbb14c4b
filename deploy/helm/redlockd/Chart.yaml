apiVersion: v2
name: redlockd
description: redlockd proxies in front of an existing Redis
version: 0.2.0
appVersion: 0.2.0
