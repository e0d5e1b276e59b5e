apiVersion: v2
name: kv
description: A secure cluster of kv, the Raft-replicated key-value store
type: application
version: 0.1.2
appVersion: 0.1.2
