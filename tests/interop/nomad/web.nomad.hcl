variable "release" {
  type = string
}

variable "canaries" {
  type = number
}

variable "python" {
  type = string
}

job "web" {
  group "web" {
    count = 5

    spread {
      attribute = "${node.unique.name}"
      weight    = 100
    }

    update {
      canary           = var.canaries
      max_parallel     = 2
      health_check     = "checks"
      min_healthy_time = "2s"
    }

    # A task that fails must fail the test.
    restart {
      attempts = 0
      mode     = "fail"
    }

    reschedule {
      attempts  = 0
      unlimited = false
    }

    network {
      port "http" {
        host_network = "own"
      }
    }

    service {
      name        = "web"
      port        = "http"
      tags        = ["live", var.release]
      canary_tags = ["canary", var.release]

      check {
        type     = "http"
        path     = "/page"
        interval = "2s"
        timeout  = "10s"
      }

      check {
        type     = "tcp"
        interval = "2s"
        timeout  = "10s"
      }
    }

    task "server" {
      driver = "raw_exec"

      config {
        command = var.python
        args    = ["-m", "http.server", "-b", "${NOMAD_IP_http}", "-d", "${NOMAD_TASK_DIR}", "${NOMAD_PORT_http}"]
      }

      # With ACLs, this gives the task a token for its template.
      consul {}

      env {
        RELEASE = var.release
      }

      # Nomad runs a script check itself, and reports the result to a TTL check.
      service {
        name = "worker"
        port = "http"

        check {
          type     = "script"
          command  = "/bin/true"
          interval = "5s"
          timeout  = "20s"
        }
      }

      template {
        data        = "{{ key \"web/greeting\" }}{{ range service \"live.web\" }} {{ .Address }}:{{ .Port }}{{ end }}"
        destination = "local/page"
        change_mode = "noop"
      }

      logs {
        disabled = true
      }

      resources {
        cpu    = 50
        memory = 64
      }
    }
  }
}
