/** Fills in the placeholders of failover_command and the other commands of pgpool.conf. */

import type { NodeId } from "../../base/state.ts";
import type { Config } from "../../config/schema.ts";
import { type CommandNode, commandLine } from "./placeholders.ts";

export type Roles = {
  readonly newMain: NodeId | undefined;
  readonly oldMain: NodeId | undefined;
  readonly oldPrimary: NodeId | undefined;
};

/** Expands fence_command, which shuts down the lost primary before `successor` is promoted. */
export const fenceCommand = (
  rules: Pick<Config, "backends" | "fence_command">,
  lost: NodeId,
  nextPrimary: NodeId,
): string =>
  expandCommand(
    rules.fence_command,
    lost,
    { newMain: nextPrimary, oldMain: lost, oldPrimary: lost },
    rules,
  );

export function expandCommand(
  template: string,
  node: NodeId,
  roles: Roles,
  rules: Pick<Config, "backends">,
): string {
  const nodeOf = (id: NodeId | undefined): CommandNode | undefined => {
    const backend = id === undefined ? undefined : rules.backends[id];
    if (backend === undefined) return undefined;
    const { hostname, port, data_directory: dataDirectory } = backend;
    return { id: backend.id, hostname, port, dataDirectory };
  };
  const unknown = { id: node, hostname: "", port: 0, dataDirectory: "" };
  return commandLine(template, {
    node: nodeOf(node) ?? unknown,
    newMain: nodeOf(roles.newMain),
    oldMain: roles.oldMain,
    oldPrimary: nodeOf(roles.oldPrimary),
  });
}
