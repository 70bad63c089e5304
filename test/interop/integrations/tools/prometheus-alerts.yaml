# Unit tests of the alert rules, for promtool.
rule_files: [../../../../deploy/prometheus-alerts.yaml]
evaluation_interval: 1m
tests:
  - name: a healthy mesh, and a member that only one node cannot reach, raise no alert
    interval: 1m
    input_series:
      - { series: 'gradmesh_build_info{instance="a"}', values: 1x20 }
      - { series: 'gradmesh_members{instance="a",state="alive"}', values: 2x20 }
      - { series: 'gradmesh_members{instance="a",state="dead"}', values: 1x20 }
      - { series: 'gradmesh_member_down{instance="a",peer="C",host="c"}', values: 1x20 }
      - { series: 'gradmesh_member_up{instance="b",peer="C",host="c"}', values: 1x20 }
      - { series: 'gradmesh_member_storage_fault{instance="a",peer="C",host="c"}', values: 0x20 }
      - { series: 'gradmesh_problems{instance="a"}', values: 0x20 }
      - { series: 'gradmesh_event_loop_delay_p99_seconds{instance="a"}', values: 0.02x20 }
      - { series: 'gradmesh_jobs{instance="a",state="paused"}', values: 0x20 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 20m, exp_samples: [] }

  - name: each fault raises its alert, and a member's fault raises it once however many nodes report it
    interval: 1m
    input_series:
      - { series: 'gradmesh_members{instance="a",state="alive"}', values: 2x20 }
      - { series: 'gradmesh_members{instance="a",state="dead"}', values: 2x20 }
      - { series: 'gradmesh_member_down{instance="a",peer="C",host="c"}', values: 1x20 }
      - { series: 'gradmesh_member_down{instance="b",peer="C",host="c"}', values: 1x20 }
      - { series: 'gradmesh_member_up{instance="a",peer="C",host="c"}', values: 0x20 }
      - { series: 'gradmesh_member_storage_fault{instance="a",peer="B",host="b"}', values: 1x20 }
      - { series: 'gradmesh_member_storage_fault{instance="b",peer="B",host="b"}', values: 1x20 }
      - { series: 'gradmesh_problems{instance="a"}', values: 1x20 }
      - { series: 'gradmesh_event_loop_delay_p99_seconds{instance="a"}', values: 2x20 }
      - { series: 'gradmesh_jobs{instance="a",state="paused"}', values: 1x20 }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="GradmeshNoNodeAnswers"}', value: 1 }
          - { labels: '{alertname="GradmeshMajorityDown"}', value: 1 }
          - { labels: '{alertname="GradmeshMemberDown"}', value: 1 }
          - { labels: '{alertname="GradmeshMemberCannotWrite"}', value: 1 }
          - { labels: '{alertname="GradmeshNodeReportsProblems"}', value: 1 }
          - { labels: '{alertname="GradmeshNodeOverloaded"}', value: 1 }
          - { labels: '{alertname="GradmeshJobPaused"}', value: 1 }
