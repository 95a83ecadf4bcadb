apiVersion: v2
name: quorate
description: A message broker replicated with Raft
version: 0.6.0
kubeVersion: ">= 1.31.0-0"
