# The documentation site. Zensical reads this file, which has the format of MkDocs.
# build.py copies it next to a directory `pages`, in which paths start at the repository's root.
site_name: raftreg
site_description: A Raft-replicated service registry and key-value store
docs_dir: pages
site_dir: site
use_directory_urls: false

validation:
  invalid_links: true
  invalid_link_anchors: true

theme:
  # The theme would otherwise load fonts from another host.
  font: false
  features:
    - content.code.copy
    - navigation.footer
    - navigation.sections
    - search.highlight
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: {icon: lucide/sun, name: Switch to dark mode}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: {icon: lucide/moon, name: Switch to light mode}
extra_css:
  - site.css

# The pages must read the same on a repository host, so no extension adds syntax for them. build.py needs attr_list.
markdown_extensions:
  - attr_list
  - pymdownx.highlight
  - pymdownx.superfences
  - tables
  - toc:
      permalink: true

# The first five groups are those of docs/README.md.
nav:
  - Overview: README.md
  - Contents and glossary: docs/README.md
  - Get started:
      - Quick start: docs/quickstart.md
      - Concepts: docs/concepts.md
      - Tutorial: docs/tutorial.md
      - Tutorial (中文): docs/zh/tutorial.md
      - Web UI: docs/web-ui.md
  - Guides:
      - Python client: docs/client.md
      - Health checks: docs/health-checks.md
      - Configuration: docs/configuration.md
      - Sessions and locks: docs/locks.md
      - DNS: docs/dns.md
      - Events and webhooks: docs/events.md
      - Programs during an outage: docs/outages.md
  - Integrations:
      - From Consul: docs/from-consul.md
      - From Eureka: docs/from-eureka.md
      - From Nacos: docs/from-nacos.md
      - From Nacos (中文): docs/zh/from-nacos.md
      - Spring Cloud: docs/spring-cloud.md
      - Kubernetes: docs/kubernetes.md
      - Traffic routing: docs/traffic-routing.md
      - Mutual TLS: docs/mutual-tls.md
  - Operations:
      - Run in production: docs/production.md
      - Cluster setup: docs/cluster.md
      - systemd, Docker and Helm: docs/deploy.md
      - Add and replace nodes: docs/members.md
      - Several datacenters: docs/datacenters.md
      - Security model: docs/security.md
      - ACLs: docs/acl.md
      - TLS: docs/encryption.md
      - Audit log: docs/audit.md
      - Monitoring: docs/monitoring.md
      - Backups: docs/backup.md
      - Upgrading: docs/upgrading.md
      - Verify a cluster: docs/verify.md
      - Troubleshooting and recovery: docs/recovery.md
  - Reference:
      - Commands: docs/commands.md
      - Settings: docs/settings.md
      - HTTP API: docs/http-api.md
      - Python API: docs/python-api.md
      - Python environments: docs/python-environments.md
      - Consistency: docs/consistency.md
      - Performance: docs/performance.md
      - Benchmarks: docs/benchmarks.md
      - Internals: docs/internals.md
  - Project:
      - Changelog: CHANGELOG.md
      - Contributing: CONTRIBUTING.md
      - Security policy: SECURITY.md
