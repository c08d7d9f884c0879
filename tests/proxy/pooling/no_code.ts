/** What a server tells of a database without code. */
export const noCode = {
  ...{ settings: [], ofTriggers: undefined, unnamed: [], setsInWrites: false },
  ...{ trees: [], isInViews: false, setsInReads: false, wronglyImmutable: undefined },
};
