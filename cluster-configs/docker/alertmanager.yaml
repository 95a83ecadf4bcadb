# Sorts Quorate's alerts by severity, and shows them on port 9093. To be notified, add an integration to each receiver,
# such as `webhook_configs`, `email_configs` or `pagerduty_configs`.
route:
  receiver: ticket
  group_by: [alertname, quorate_cluster]
  routes:
    - matchers: [severity = page]
      receiver: page

receivers:
  - name: page
  - name: ticket
