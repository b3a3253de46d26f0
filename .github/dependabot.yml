version: 2
updates:
  # Dependabot widens the ranges in pyproject.toml. Run `make lock ARGS=--upgrade` on its branch, so that CI tests the new versions.
  - package-ecosystem: pip
    directory: /
    schedule:
      interval: weekly
    versioning-strategy: increase-if-necessary
    groups:
      python:
        patterns: ["*"]

  - package-ecosystem: npm
    directories: [/sdk/typescript, /benchmarks/peers]
    schedule:
      interval: weekly
    groups:
      npm:
        patterns: ["*"]
    ignore:
      - dependency-name: "@types/node" # It follows the oldest supported Node.js.
        update-types: ["version-update:semver-major"]

  - package-ecosystem: github-actions
    directory: /
    schedule:
      interval: weekly
