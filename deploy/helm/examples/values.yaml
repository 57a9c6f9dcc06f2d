# The streams of the example application. ../rsc/values.yaml lists all values.
streams:
  - { name: order-events, groups: [billing] }
  - { name: invoice-events, groups: [accounting] }
