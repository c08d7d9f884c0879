/**
 * Decides what happens to a leased connection that has become idle. This runs after every
 * transaction, so the arguments are read-only views of existing objects and nothing is allocated.
 */

import type { NodeId } from "../../../../core/base/state.ts";
import type { StateChange } from "../../../isolation/client_state.ts";

export type ReleaseDecision =
  /** Return it to the pool. */
  | "release"
  /** Return it to the pool before its pipelined setup has completed. */
  | "cancel_setup"
  /** Query its session state, then keep or release it. */
  | "inspect"
  /** Release it if its channels can move to a shared LISTEN connection. */
  | "share_channels"
  /** It is pinned or retained. */
  | "keep";

type SettingsView = { readonly settings: { readonly key: string } };

type ClientView = SettingsView & {
  isPinnedOnlyByChannels(node: NodeId): boolean;
  isPinned(node: NodeId): boolean;
  retains(node: NodeId): boolean;
};

type LeaseView = {
  readonly node: NodeId;
  readonly connection: SettingsView | undefined;
  readonly setup: { readonly isPipelined: boolean };
};

export function decideRelease(
  client: ClientView,
  { node, connection, setup }: LeaseView,
  link: { readonly fatal: boolean },
  change: StateChange,
): ReleaseDecision {
  if (setup.isPipelined) return "cancel_setup";
  if (change === "unknown") return "inspect";
  if (!client.retains(node) && !client.isPinned(node)) return "release";
  // No acquire will restore a startup parameter that the client has reset.
  if (change === "inferred" && connection?.settings.key !== client.settings.key) return "inspect";
  if (client.retains(node)) return "keep";
  return client.isPinnedOnlyByChannels(node) && !link.fatal ? "share_channels" : "keep";
}
