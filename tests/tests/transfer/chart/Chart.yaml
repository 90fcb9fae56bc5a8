apiVersion: v2
name: shop
description: The application that the transfer tests move between clusters
version: 1.0.0
