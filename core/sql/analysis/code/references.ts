/** The uses of functions and relations by name, in client SQL and in stored code. */

/** The events on which a trigger can fire. */
export const writeEvents = ["insert", "update", "delete", "truncate"] as const;
export type WriteEvent = (typeof writeEvents)[number];

/** The events of MERGE, and of a write whose command is unknown. */
export const rowEvents: readonly WriteEvent[] = ["insert", "update", "delete"];

export type Access = "call" | "read" | WriteEvent;

export type Reference = {
  readonly access: Access;
  /** Undefined if it is omitted or computed. */
  readonly schema: string | undefined;
  readonly name: string;
};

export const keyOfReference = ({ access, schema = "", name }: Reference): string =>
  `${access}\0${schema}\0${name}`;
