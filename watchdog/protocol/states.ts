/** The states of a watchdog node, and other values that are numbers in messages. */

export const STATE_NAMES = [
  "DEAD",
  "LOADING",
  "JOINING",
  "INITIALIZING",
  "LEADER",
  "PARTICIPATING IN ELECTION",
  "STANDING FOR LEADER",
  "STANDBY",
  "LOST",
  "IN NETWORK TROUBLE",
  "SHUTDOWN",
  "ADD MESSAGE SENT",
  "NETWORK ISOLATION",
] as const;

/** The names in IPC and PCP. */
export type StateName = (typeof STATE_NAMES)[number];

export const stateNumber = (name: StateName): number => STATE_NAMES.indexOf(name);

/** Returns undefined for an unknown state number. */
export const stateOf = (number: number): StateName | undefined => STATE_NAMES[number];

/** A node sends none during startup or after leaving. */
export const sendsHeartbeats = (state: StateName): boolean =>
  isActive(state) && !startupStates.has(state);
const startupStates: ReadonlySet<StateName> = new Set([
  "LOADING",
  "ADD MESSAGE SENT",
  "INITIALIZING",
]);

/** Whether a node in this state receives broadcasts. */
export const isActive = (state: StateName): boolean =>
  state !== "DEAD" && state !== "LOST" && state !== "SHUTDOWN";

/** 1 with a quorum, 0 when the loss of one more node ends it, -1 without a quorum. */
export type QuorumStatus = 1 | 0 | -1;

/** Whether a node counts for the majority. */
export const MEMBERSHIPS = [
  "MEMBER",
  "REVOKED-SHUTDOWN",
  "REVOKED-NO-SHOW",
  "REVOKED-LOST",
] as const;
export type Membership = (typeof MEMBERSHIPS)[number];

/** Why a node was lost, as logged. */
export type LostReason =
  /** Reported by the node itself. */
  | "UNKNOWN REASON"
  | "REPORTED BY LIFECHECK"
  | "SEND MESSAGE FAILURES"
  | "MISSING BEACON REPLIES"
  | "RECEIVE TIMEOUT"
  | "NOT REACHABLE"
  | "SHUTDOWN";
