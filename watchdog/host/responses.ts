/** Converts state machine responses to IPC replies. */

import type { WatchdogResponse } from "../election/node.ts";
import { encodeBackendStatus, encodeFailoverResult } from "../protocol/bodies.ts";
import {
  BAD,
  IN_TRANSITION,
  type IpcReply,
  nodeListBody,
  okReply,
  unknownClusterCommand,
  variableBody,
} from "../protocol/ipc.ts";

/**
 * Undefined means send nothing and keep the connection open: Pgpool-II 4.3.5 accepts such
 * subscriptions but never sends notifications. The backend status is forwarded as received, without
 * the trailing NUL of other bodies.
 */
export function toIpcReply(response: WatchdogResponse): IpcReply | undefined {
  switch (response.kind) {
    case "ok":
      return okReply();
    case "bad":
      return BAD;
    case "in_transition":
      return IN_TRANSITION;
    case "silence":
      return { kind: "silence" };
    case "unknown_command":
      return unknownClusterCommand;
    case "kept_open":
      return undefined;
    case "failover_result":
      return okReply(encodeFailoverResult(response.result));
    case "backend_status":
      return okReply(encodeBackendStatus(response.status));
    case "variable":
      return okReply(variableBody(response.value));
    case "node_list":
      return okReply(nodeListBody(response.list));
    case "follow_lock":
      // Only this pgpool requests the lock. The IPC equivalent is APPLY_LOCK_ON_STANDBY.
      return response.granted ? okReply() : IN_TRANSITION;
  }
}
