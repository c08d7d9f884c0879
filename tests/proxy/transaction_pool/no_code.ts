/** What a server tells of a database without code. */
export const noCode = {
  ...{ settings: [], ofTriggers: undefined, unnamed: [], ofRelations: [] },
  ...{ trees: [], calls: [], isInViews: false, lastsInViews: false, wronglyImmutable: undefined },
};
