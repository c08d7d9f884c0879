/** The outcomes of transitions that changed nothing. */

/** Messages shown to the operator. */
export const REFUSALS = {
  nothing_to_do: "there was nothing to do",
  second_primary: "its server is a primary of its own: rewind or rebuild it first",
  behind:
    "others may have been written to meanwhile: recover it, or attach it when it is known to be the same",
} as const;
