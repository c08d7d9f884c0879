/** The outcomes of transitions that changed nothing. */

/** Messages shown to the operator. */
export const REFUSALS = {
  nothing_to_do: "there was nothing to do",
  second_primary: "its server is a separate primary: rewind or rebuild it first",
  behind: "it may have missed writes: recover it, or attach it after verifying its data",
} as const;
