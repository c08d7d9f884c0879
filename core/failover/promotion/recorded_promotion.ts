/** Without a switchover, promote_node only records a node as the primary. For a standby, that stops all writes. */

export const standbyRefusal = (id: number) => ({
  why: `cannot record node ${id} as the primary: its server is in recovery`,
  detail: `To promote it, run "pgpool pcp promote_node --switchover -n ${id}", or use --force if there is no primary. To record a manual promotion, retry when it is complete.`,
});
