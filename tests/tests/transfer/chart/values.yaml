size: 1
webhook:
  url: ""
  caBundle: ""
