name: Bug report
description: distlock doesn't do what its documentation says. For a vulnerability, read SECURITY.md first.
body:
  - type: textarea
    attributes:
      label: What happened, and what did you expect?
      description: Include the attribute with its arguments, and the whole text of the error or the log.
    validations:
      required: true
  - type: input
    attributes:
      label: Versions
      description: distlock with its features, Rust, the operating system, and the store's server
    validations:
      required: true
  - type: textarea
    attributes:
      label: Output of `distlock doctor`
      description: Run it with your service's URL. It shows no passwords, but it shows host names. Without the command, print `locks.diagnose().await`.
      render: text
    validations:
      required: true
