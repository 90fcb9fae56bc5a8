apiVersion: v2
name: shop
description: The application that the tests put through every kind of copy
version: 1.0.0
