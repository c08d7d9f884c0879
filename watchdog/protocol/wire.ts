/**
 * The watchdog TCP protocol: a type byte, an id, a length and a body. A response carries the
 * request's id and may arrive on either connection between two nodes.
 */

import { MessageSplitter } from "../../core/wire/message_splitter.ts";
import {
  type BackendStatus,
  type Beacon,
  type ClusterCommand,
  type DataRequest,
  decodeBackendStatus,
  decodeBeacon,
  decodeClusterCommand,
  decodeDataRequest,
  decodeFailoverResult,
  decodeFunctionCall,
  decodeNodeInfo,
  encodeBackendStatus,
  encodeBeacon,
  encodeClusterCommand,
  encodeDataRequest,
  encodeFailoverResult,
  encodeFunctionCall,
  encodeNodeInfo,
  type FailoverResult,
  type FunctionCall,
  type NodeInfo,
} from "./bodies.ts";
import { decodePoolConfig, encodePoolConfig, type PoolConfig } from "./pool_config.ts";
import { decodeRecordMessage, encodeRecordMessage, type RecordMessage } from "./record.ts";

const HEADER_SIZE = 9;
/** Twice the size needed for 128 backends with maximum-length names. Pgpool-II has no limit. */
export const BODY_SIZE_MAX = 256 * 1024;
const EMPTY = new Uint8Array(0);

/** Type bytes of messages whose body is empty or unused. */
const BODYLESS = {
  B: "request_info",
  C: "declare_coordinator",
  E: "error",
  F: "failover_start",
  G: "accept",
  H: "failover_end",
  J: "join_coordinator",
  K: "waiting_for_consensus",
  N: "in_network_trouble",
  Q: "quorum_lost",
  R: "reject",
  S: "stand_for_coordinator",
  X: "going_down",
  Y: "ask_config",
} as const;
export type BodylessKind = (typeof BODYLESS)[keyof typeof BODYLESS];

/** The one byte of a CLUSTER SERVICE MESSAGE. */
export const SERVICE_BYTES = {
  L: "quorum_lost",
  F: "quorum_found",
  B: "split_brain",
  E: "needs_election",
  M: "true_leader",
  X: "not_true_leader",
  R: "resigning",
  V: "invalid_version",
  I: "reload_state",
  Y: "appears_lost",
  Z: "appears_found",
} as const;
export type Service = (typeof SERVICE_BYTES)[keyof typeof SERVICE_BYTES];

export type WatchdogMessage =
  | { readonly kind: BodylessKind }
  | { readonly kind: "add_node" | "node_info"; readonly info: NodeInfo }
  /** An observer sends this instead of ADD NODE. Pgpool-II disconnects. */
  | { readonly kind: "observe"; readonly info: NodeInfo }
  | { readonly kind: "record"; readonly record: RecordMessage }
  | { readonly kind: "beacon"; readonly beacon: Beacon }
  | { readonly kind: "backend_status"; readonly status: BackendStatus }
  | { readonly kind: "config"; readonly config: PoolConfig }
  | { readonly kind: "failover_result"; readonly result: FailoverResult }
  | { readonly kind: "service"; readonly service: Service }
  | { readonly kind: "cluster_command"; readonly command: ClusterCommand }
  | { readonly kind: "data_request"; readonly request: DataRequest }
  | { readonly kind: "failover_function" | "online_recovery"; readonly call: FunctionCall };

/** A decoded message, or the type byte and body of an unknown or invalid one. */
export type ReceivedMessage =
  | WatchdogMessage
  | { readonly kind: "unreadable"; readonly type: string; readonly body: Uint8Array };

export type Packet<M = ReceivedMessage> = { readonly id: number; readonly message: M };

/** The identity that a new connection claims in this message. */
export const claimedIdentity = (message: ReceivedMessage): NodeInfo | undefined =>
  message.kind === "add_node" || message.kind === "observe" ? message.info : undefined;

/** A message announces a body above the limit. Its connection is closed. */
export class OversizedMessage extends Error {}

/**
 * Splits the stream into messages, allocating at most about twice the bytes received. `sizeMax`
 * returns the current body limit, which is lower for unverified peers. `next()` throws
 * OversizedMessage.
 */
export const packetFramer = (sizeMax: () => number = () => BODY_SIZE_MAX): MessageSplitter =>
  new MessageSplitter(HEADER_SIZE, (bytes, at) => {
    const length = uint32At(bytes, at + 5);
    if (length > sizeMax()) throw new OversizedMessage(`a body of ${length} bytes`);
    return HEADER_SIZE + length;
  });

const uint32At = (bytes: Uint8Array, at: number): number =>
  new DataView(bytes.buffer, bytes.byteOffset).getUint32(at);

/** The result does not alias the input, except for an unreadable body. */
export function decodePacket(rawFrame: Uint8Array): Packet {
  const type = String.fromCharCode(rawFrame[0] ?? 0);
  const body = rawFrame.subarray(HEADER_SIZE);
  const message = decodeBody(type, body) ?? { kind: "unreadable", type, body };
  return { id: uint32At(rawFrame, 1), message };
}

const isBodyless = (type: string): type is keyof typeof BODYLESS => Object.hasOwn(BODYLESS, type);
const isService = (type: string): type is keyof typeof SERVICE_BYTES =>
  Object.hasOwn(SERVICE_BYTES, type);

function decodeBody(type: string, body: Uint8Array): WatchdogMessage | undefined {
  if (isBodyless(type)) return { kind: BODYLESS[type] };
  switch (type) {
    case "A":
      return mapDefined(decodeNodeInfo(body), (info) => ({ kind: "add_node", info }));
    case "I":
      return mapDefined(decodeNodeInfo(body), (info) => ({ kind: "node_info", info }));
    case "o":
      return mapDefined(decodeNodeInfo(body), (info) => ({ kind: "observe", info }));
    case "y":
      return mapDefined(decodeRecordMessage(body), (record) => ({ kind: "record", record }));
    case "M":
      return mapDefined(decodeBeacon(body), (beacon) => ({ kind: "beacon", beacon }));
    case "D":
      return mapDefined(decodeBackendStatus(body), (status) => ({
        kind: "backend_status",
        status,
      }));
    case "Z":
      return mapDefined(decodePoolConfig(body), (config) => ({ kind: "config", config }));
    case "-":
      return mapDefined(decodeFailoverResult(body), (result) => ({
        kind: "failover_result",
        result,
      }));
    case "!":
      return mapDefined(decodeClusterCommand(body), (command) => ({
        kind: "cluster_command",
        command,
      }));
    case "d":
      return mapDefined(decodeDataRequest(body), (request) => ({ kind: "data_request", request }));
    case "f":
      return mapDefined(decodeFunctionCall(body), (call) => ({ kind: "failover_function", call }));
    case "r":
      return mapDefined(decodeFunctionCall(body), (call) => ({ kind: "online_recovery", call }));
    case "#":
      return decodeService(body);
    default:
      return undefined;
  }
}

const mapDefined = <T, R>(value: T | undefined, map: (value: T) => R): R | undefined =>
  value === undefined ? undefined : map(value);

function decodeService(body: Uint8Array): WatchdogMessage | undefined {
  const type = String.fromCharCode(body[0] ?? 0);
  if (body.length !== 1 || !isService(type)) return undefined;
  return { kind: "service", service: SERVICE_BYTES[type] };
}

/** Encodes a message. It must be sent in one write, because Pgpool-II waits a second for the rest. */
export function encodePacket({ id, message }: Packet<WatchdogMessage>): Uint8Array {
  const [type, body] = encodeBody(message);
  const bytes = new Uint8Array(HEADER_SIZE + body.length);
  const view = new DataView(bytes.buffer);
  bytes[0] = type.charCodeAt(0);
  view.setUint32(1, id);
  view.setUint32(5, body.length);
  bytes.set(body, HEADER_SIZE);
  return bytes;
}

function encodeBody(message: WatchdogMessage): readonly [letter: string, body: Uint8Array] {
  switch (message.kind) {
    case "add_node":
      return ["A", encodeNodeInfo(message.info)];
    case "node_info":
      return ["I", encodeNodeInfo(message.info)];
    case "observe":
      return ["o", encodeNodeInfo(message.info)];
    case "record":
      return ["y", encodeRecordMessage(message.record)];
    case "beacon":
      return ["M", encodeBeacon(message.beacon)];
    case "backend_status":
      return ["D", encodeBackendStatus(message.status)];
    case "config":
      return ["Z", encodePoolConfig(message.config)];
    case "failover_result":
      return ["-", encodeFailoverResult(message.result)];
    case "cluster_command":
      return ["!", encodeClusterCommand(message.command)];
    case "data_request":
      return ["d", encodeDataRequest(message.request)];
    case "failover_function":
      return ["f", encodeFunctionCall(message.call)];
    case "online_recovery":
      return ["r", encodeFunctionCall(message.call)];
    case "service":
      return ["#", Uint8Array.of(serviceByte(message.service))];
    default:
      return [bodylessType(message.kind), EMPTY];
  }
}

const bodylessTypes = new Map<string, string>(
  Object.entries(BODYLESS).map(([type, kind]) => [kind, type]),
);
const serviceCodes = new Map<string, string>(
  Object.entries(SERVICE_BYTES).map(([type, service]) => [service, type]),
);
const bodylessType = (kind: BodylessKind): string => bodylessTypes.get(kind) ?? "E";
const serviceByte = (service: Service): number => (serviceCodes.get(service) ?? "V").charCodeAt(0);
