/**
 * The watchdog state transition table: state, event, next state, and the response to a candidate or
 * declared leader. `ElectionStep.transition` applies it, and the manual shows it. Entry actions are
 * in `ENTRY_ACTIONS` (election_step.ts).
 */

import type { StateName } from "../protocol/states.ts";

/** `any` matches states that have no specific row. */
export type TransitionRow<State extends string> = readonly [
  state: State | "any",
  event: string,
  next: State | "stays",
  answer?: "accept" | "reject" | "error",
];

export const TRANSITIONS = [
  ["DEAD", "it listens", "LOADING"],

  ["LOADING", "the leader was heard, or everybody", "INITIALIZING"],
  ["LOADING", "its time is up", "JOINING"],
  ["LOADING", "a better one stands", "PARTICIPATING IN ELECTION", "accept"],
  ["LOADING", "a worse one stands", "STANDING FOR LEADER", "reject"],

  ["JOINING", "all have answered", "INITIALIZING"],
  ["JOINING", "its time is up", "INITIALIZING"],
  ["JOINING", "a better one stands", "PARTICIPATING IN ELECTION", "accept"],
  ["JOINING", "a worse one stands", "STANDING FOR LEADER", "reject"],

  ["INITIALIZING", "its time is up, and a leader is known", "STANDBY"],
  ["INITIALIZING", "its time is up, and nobody else is there", "LEADER"],
  ["INITIALIZING", "its time is up, and another one stands", "PARTICIPATING IN ELECTION"],
  ["INITIALIZING", "its time is up, and nobody stands", "STANDING FOR LEADER"],

  ["STANDING FOR LEADER", "all accept", "LEADER"],
  ["STANDING FOR LEADER", "its time is up", "LEADER"],
  ["STANDING FOR LEADER", "one rejects", "PARTICIPATING IN ELECTION"],
  ["STANDING FOR LEADER", "one answers with an error", "NETWORK ISOLATION"],
  ["STANDING FOR LEADER", "nobody is left", "JOINING"],
  ["STANDING FOR LEADER", "a better one stands", "PARTICIPATING IN ELECTION", "accept"],
  ["STANDING FOR LEADER", "a worse one stands", "stays", "reject"],
  ["STANDING FOR LEADER", "a better one leads", "JOINING", "accept"],
  ["STANDING FOR LEADER", "a worse one leads", "stays", "reject"],
  ["STANDING FOR LEADER", "its leader leads no more", "stays"],

  ["PARTICIPATING IN ELECTION", "its time is up", "JOINING"],
  ["PARTICIPATING IN ELECTION", "a beacon is heard", "JOINING"],
  ["PARTICIPATING IN ELECTION", "a better one stands", "stays", "accept"],
  ["PARTICIPATING IN ELECTION", "a worse one stands", "STANDING FOR LEADER", "reject"],
  ["PARTICIPATING IN ELECTION", "a better one leads", "INITIALIZING", "accept"],
  ["PARTICIPATING IN ELECTION", "a worse one leads", "STANDING FOR LEADER", "reject"],

  ["LEADER", "one rejects", "JOINING"],
  ["LEADER", "one answers with an error", "JOINING"],
  ["LEADER", "a better leader is there", "JOINING"],
  ["LEADER", "it resigns", "JOINING"],
  ["LEADER", "a better one stands", "stays", "reject"],
  ["LEADER", "a worse one stands", "stays", "reject"],
  ["LEADER", "a better one leads", "stays", "error"],
  ["LEADER", "a worse one leads", "stays", "error"],

  ["STANDBY", "its leader is lost", "JOINING"],
  ["STANDBY", "its leader has lost it", "NETWORK ISOLATION"],
  ["STANDBY", "one rejects", "JOINING"],
  ["STANDBY", "one answers with an error", "JOINING"],
  ["STANDBY", "a better one stands", "PARTICIPATING IN ELECTION", "accept"],
  ["STANDBY", "a worse one stands", "stays", "error"],
  ["STANDBY", "a better one leads", "stays", "accept"],
  ["STANDBY", "a worse one leads", "stays", "error"],

  ["NETWORK ISOLATION", "its time is up", "JOINING"],
  ["NETWORK ISOLATION", "others are found", "JOINING"],

  ["any", "its leader leads no more", "JOINING"],
  ["any", "its leader resigns", "JOINING"],
  ["any", "an election is wanted", "JOINING"],
  ["any", "its network is down", "IN NETWORK TROUBLE"],
  ["any", "its life check reports it dead", "LOST"],
] as const satisfies readonly TransitionRow<StateName>[];

/** Finds the row for a state and an event; undefined where nothing changes. */
export function createLookup<const Rows extends readonly TransitionRow<string>[]>(
  rows: Rows,
): (state: string, event: Rows[number][1]) => Rows[number] | undefined {
  const byState = new Map<string, Map<string, Rows[number]>>();
  for (const row of rows) {
    const byEvent = byState.get(row[0]) ?? new Map<string, Rows[number]>();
    byState.set(row[0], byEvent.set(row[1], row));
  }
  return (state, event) => byState.get(state)?.get(event) ?? byState.get("any")?.get(event);
}

export type Event = (typeof TRANSITIONS)[number][1];
export const transitionOf = createLookup(TRANSITIONS);
