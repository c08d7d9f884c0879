/** The lookup result for a database without user-defined code. */
export const noCode = {
  settings: [],
  dependencies: [],
  extensionCalls: [],
  stateful: [],
  functions: [],
  trees: [],
  calls: [],
  planRisks: {
    hasImmutable: false,
    hasDateLiteral: false,
    readsSetting: false,
    changesSetting: false,
    changesDateSetting: false,
  },
};
