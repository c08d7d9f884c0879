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
  response?: "accept" | "reject" | "error",
];

export const TRANSITIONS = [
  ["DEAD", "started", "LOADING"],

  ["LOADING", "leader or all peers responded", "INITIALIZING"],
  ["LOADING", "timeout", "JOINING"],
  ["LOADING", "higher-ranked candidate", "PARTICIPATING IN ELECTION", "accept"],
  ["LOADING", "lower-ranked candidate", "STANDING FOR LEADER", "reject"],

  ["JOINING", "all responded", "INITIALIZING"],
  ["JOINING", "timeout", "INITIALIZING"],
  ["JOINING", "higher-ranked candidate", "PARTICIPATING IN ELECTION", "accept"],
  ["JOINING", "lower-ranked candidate", "STANDING FOR LEADER", "reject"],

  ["INITIALIZING", "timeout, leader known", "STANDBY"],
  ["INITIALIZING", "timeout, no peers", "LEADER"],
  ["INITIALIZING", "timeout, candidate known", "PARTICIPATING IN ELECTION"],
  ["INITIALIZING", "timeout, no candidate", "STANDING FOR LEADER"],

  ["STANDING FOR LEADER", "all accepted", "LEADER"],
  ["STANDING FOR LEADER", "timeout", "LEADER"],
  ["STANDING FOR LEADER", "rejected", "PARTICIPATING IN ELECTION"],
  ["STANDING FOR LEADER", "error response", "NETWORK ISOLATION"],
  ["STANDING FOR LEADER", "all peers lost", "JOINING"],
  ["STANDING FOR LEADER", "higher-ranked candidate", "PARTICIPATING IN ELECTION", "accept"],
  ["STANDING FOR LEADER", "lower-ranked candidate", "stays", "reject"],
  ["STANDING FOR LEADER", "higher-ranked leader", "JOINING", "accept"],
  ["STANDING FOR LEADER", "lower-ranked leader", "stays", "reject"],
  ["STANDING FOR LEADER", "leader changed state", "stays"],

  ["PARTICIPATING IN ELECTION", "timeout", "JOINING"],
  ["PARTICIPATING IN ELECTION", "beacon received", "JOINING"],
  ["PARTICIPATING IN ELECTION", "no candidate left, wins tiebreak", "STANDING FOR LEADER"],
  ["PARTICIPATING IN ELECTION", "higher-ranked candidate", "stays", "accept"],
  ["PARTICIPATING IN ELECTION", "lower-ranked candidate", "STANDING FOR LEADER", "reject"],
  ["PARTICIPATING IN ELECTION", "higher-ranked leader", "INITIALIZING", "accept"],
  ["PARTICIPATING IN ELECTION", "lower-ranked leader", "STANDING FOR LEADER", "reject"],

  ["LEADER", "rejected", "JOINING"],
  ["LEADER", "error response", "JOINING"],
  ["LEADER", "split brain, peer wins", "JOINING"],
  ["LEADER", "resigned", "JOINING"],
  ["LEADER", "higher-ranked candidate", "stays", "reject"],
  ["LEADER", "lower-ranked candidate", "stays", "reject"],
  ["LEADER", "higher-ranked leader", "stays", "error"],
  ["LEADER", "lower-ranked leader", "stays", "error"],

  ["STANDBY", "leader lost", "JOINING"],
  ["STANDBY", "reported lost by leader", "NETWORK ISOLATION"],
  ["STANDBY", "rejected", "JOINING"],
  ["STANDBY", "error response", "JOINING"],
  ["STANDBY", "higher-ranked candidate", "PARTICIPATING IN ELECTION", "accept"],
  ["STANDBY", "lower-ranked candidate", "stays", "error"],
  ["STANDBY", "higher-ranked leader", "stays", "accept"],
  ["STANDBY", "lower-ranked leader", "stays", "error"],

  ["NETWORK ISOLATION", "timeout", "JOINING"],
  ["NETWORK ISOLATION", "peers found", "JOINING"],

  ["any", "leader changed state", "JOINING"],
  ["any", "leader resigned", "JOINING"],
  ["any", "election requested", "JOINING"],
  ["any", "network down", "IN NETWORK TROUBLE"],
  ["any", "lifecheck failed", "LOST"],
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
