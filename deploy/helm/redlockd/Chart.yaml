apiVersion: v2
name: redlockd
description: redlockd proxies in front of an existing Redis
version: 0.1.9
appVersion: 0.1.9
