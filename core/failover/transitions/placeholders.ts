/**
 * Expands `%d`, `%h` and the other placeholders in failover_command, failback_command and
 * follow_primary_command. Numbers have no leading space, as in Pgpool-II up to 4.3. Later versions
 * sometimes add one, which breaks `"%d"`.
 */

import type { NodeId } from "../../base/state.ts";

/** The values for the placeholders of one node. */
export type CommandNode = {
  readonly id: NodeId;
  /** As in pgpool.conf, also for a socket directory. */
  readonly hostname: string;
  readonly port: number;
  readonly dataDirectory: string;
};

export type CommandValues = {
  /** The node that was lost or attached, or has to follow a new primary. */
  readonly node: CommandNode;
  /** Undefined: no node is left. */
  readonly newMain: CommandNode | undefined;
  readonly oldMain: NodeId | undefined;
  readonly oldPrimary: CommandNode | undefined;
};

/** Substituted for a missing host, port or directory. */
const EMPTY_ARG = '""';

const PLACEHOLDERS: { readonly [char: string]: (values: CommandValues) => string } = {
  d: ({ node }) => String(node.id),
  h: ({ node }) => node.hostname,
  p: ({ node }) => String(node.port),
  D: ({ node }) => node.dataDirectory,
  m: ({ newMain }) => idOf(newMain?.id),
  H: ({ newMain }) => newMain?.hostname ?? EMPTY_ARG,
  r: ({ newMain }) => (newMain === undefined ? EMPTY_ARG : String(newMain.port)),
  R: ({ newMain }) => newMain?.dataDirectory ?? EMPTY_ARG,
  M: ({ oldMain }) => idOf(oldMain),
  P: ({ oldPrimary }) => idOf(oldPrimary?.id),
  N: ({ oldPrimary }) => oldPrimary?.hostname ?? EMPTY_ARG,
  S: ({ oldPrimary }) => (oldPrimary === undefined ? EMPTY_ARG : String(oldPrimary.port)),
  "%": () => "%",
};

const idOf = (id: NodeId | undefined): string => String(id ?? -1);

/**
 * The command line for the shell. Values are not quoted. Unknown placeholders, and a `%` at the end, are
 * left out.
 */
export function commandLine(template: string, values: CommandValues): string {
  return template.replace(/%([\s\S]?)/g, (_, char: string) =>
    Object.hasOwn(PLACEHOLDERS, char) ? (PLACEHOLDERS[char]?.(values) ?? "") : "",
  );
}
