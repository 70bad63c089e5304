name: Bug report
description: Something fails, or gives a wrong result.
body:
  - type: markdown
    attributes:
      value: Remove invites, tokens and keys from what you paste. For a vulnerability, follow .github/SECURITY.md instead.
  - type: textarea
    attributes:
      label: What happened
      description: Give the commands that you ran, what they printed, and what you expected.
    validations:
      required: true
  - type: textarea
    attributes:
      label: The output of mesh doctor
      description: If GPUs are involved, run `mesh doctor --gpu --python` too, and attach `gradmesh-gpu-report.json`.
      render: text
    validations:
      required: true
  - type: textarea
    attributes:
      label: The job's log
      description: '`mesh logs JOB` prints it. If a script trains differently than under plain Python, add the output of `mesh verify SCRIPT.py`.'
      render: text
