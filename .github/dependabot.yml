version: 2
updates:
  - package-ecosystem: npm
    directory: /
    schedule:
      interval: weekly
    groups:
      # The types must match the runtime.
      bun:
        patterns: [bun, "@types/bun"]
      development:
        dependency-type: development
        exclude-patterns: ["@types/bun"]
  - package-ecosystem: github-actions
    directory: /
    schedule:
      interval: monthly
    groups:
      actions:
        patterns: ["*"]
