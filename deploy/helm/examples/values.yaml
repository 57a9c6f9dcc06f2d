# The streams of the example application. ../rsc/values.yaml lists all values.
streams:
  - { name: orders, groups: [billing], shards: 4 }
  - { name: invoices, groups: [accounting], shards: 4 }
