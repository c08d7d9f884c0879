/** PCP requests. Arguments remain strings because error messages quote them. */

import { decodeText } from "../wire/text.ts";
import { encodeFrame, PcpError, type PcpFrame } from "./frame.ts";

/** `cluster` means every watchdog member. Any other value means `local`. */
export type PcpScope = "local" | "cluster";

export type PcpRequest =
  | { readonly kind: "salt" }
  | { readonly kind: "authenticate"; readonly user: string; readonly response: string }
  | { readonly kind: "set"; readonly name: string; readonly value: string }
  | { [K in NoArgumentKind]: { readonly kind: K } }[NoArgumentKind]
  | { [K in ArgumentKind]: { readonly kind: K; readonly argument: string } }[ArgumentKind]
  | { readonly kind: "detach_node"; readonly argument: string; readonly gracefully: boolean }
  | {
      readonly kind: "promote_node";
      readonly argument: string;
      readonly gracefully: boolean;
      /** Detaches the current primary. Otherwise only pgpool's node status changes. */
      readonly switchover: boolean;
      /** Extension with its own type code, since other servers would ignore an unknown option. */
      readonly force?: boolean;
    }
  /** `mode` is one character: s, f or i. */
  | { readonly kind: "stop"; readonly scope: PcpScope; readonly mode: string }
  | { readonly kind: "reload" | "rotate_log"; readonly scope: PcpScope };

const noArgumentCodes = {
  B: "pool_status",
  F: "stop_recovery",
  G: "invalidate_cache",
  L: "node_count",
  N: "process_list",
  /** Extension for `pgpool pcp status`. Pgpool-II closes the connection. */
  S: "status",
  X: "disconnect",
  /** Extension: the statements that an operator has blocked. */
  k: "blocked_statements",
} as const;
type NoArgumentKind = (typeof noArgumentCodes)[keyof typeof noArgumentCodes];

const argumentCodes = {
  C: "attach_node",
  H: "health_check_stats",
  I: "node_info",
  O: "recovery_node",
  P: "process_info",
  /** Extension: a console command such as `PAUSE appdb`. */
  Q: "console",
  /** Extension: statement statistics. The argument is a sort column and a limit: `calls 20`. */
  U: "statements",
  W: "watchdog_info",
  /** Extension. As an option of promote_node, other servers would ignore it and switch over. */
  Y: "switchover_dry_run",
  /** Extension: any console command. The records are its PostgreSQL messages, in base64. */
  q: "console_query",
} as const;
type ArgumentKind = (typeof argumentCodes)[keyof typeof argumentCodes];

const scopeCodes = { Z: "reload", V: "rotate_log" } as const;

/** @throws PcpError (FATAL) for an unknown type code */
export function decodeRequest({ typeCode, body }: PcpFrame): PcpRequest {
  const plain = lookup(noArgumentCodes, typeCode);
  if (plain !== undefined) return { kind: plain };
  const withArgument = lookup(argumentCodes, typeCode);
  if (withArgument !== undefined) return { kind: withArgument, argument: stringAt(body, 0).text };
  const scoped = lookup(scopeCodes, typeCode);
  if (scoped !== undefined) {
    return { kind: scoped, scope: characterAt(body, 0) === "c" ? "cluster" : "local" };
  }
  switch (typeCode) {
    case "M":
      return { kind: "salt" };
    case "R": {
      const user = stringAt(body, 0);
      const response = stringAt(body, user.next).text;
      return { kind: "authenticate", user: user.text, response };
    }
    case "A": {
      const name = stringAt(body, 0);
      return { kind: "set", name: name.text, value: stringAt(body, name.next).text };
    }
    case "D":
    case "d": {
      const argument = stringAt(body, 0).text;
      return { kind: "detach_node", argument, gracefully: typeCode === "d" };
    }
    case "J":
    case "j":
      return { kind: "promote_node", ...promotion(body), gracefully: typeCode === "j" };
    case "f":
      return { kind: "promote_node", ...promotion(body), gracefully: false, force: true };
    case "T":
    case "t": {
      const mode = characterAt(body, 0);
      return { kind: "stop", scope: typeCode === "t" ? "cluster" : "local", mode };
    }
    default:
      throw new PcpError("PCP processing request", {
        severity: "FATAL",
        detail: `unknown PCP packet type "${typeCode}"`,
      });
  }
}

/** Digits, a space, NUL, then the option. Clients before 4.3 send only the digits. */
function promotion(body: Uint8Array): { readonly argument: string; readonly switchover: boolean } {
  const { text, next } = stringAt(body, 0);
  const argument = text.endsWith(" ") ? text.slice(0, -1) : text;
  return { argument, switchover: characterAt(body, next) === "s" };
}

function lookup<T extends object>(table: T, typeCode: string): T[keyof T] | undefined {
  return Object.hasOwn(table, typeCode) ? table[typeCode as keyof T] : undefined;
}

/** Reads up to NUL or the end of the body. */
function stringAt(body: Uint8Array, at: number): { readonly text: string; readonly next: number } {
  const zero = body.indexOf(0, at);
  const end = zero < 0 ? body.length : zero;
  return { text: decodeText(body.subarray(at, end)), next: end + 1 };
}

const characterAt = (body: Uint8Array, at: number): string =>
  at < body.length ? String.fromCharCode(body[at] ?? 0) : "";

export function requestTypeCode(request: PcpRequest): string {
  switch (request.kind) {
    case "salt":
      return "M";
    case "authenticate":
      return "R";
    case "set":
      return "A";
    case "detach_node":
      return request.gracefully ? "d" : "D";
    case "promote_node":
      if (request.force) return "f";
      return request.gracefully ? "j" : "J";
    case "stop":
      return request.scope === "cluster" ? "t" : "T";
    case "reload":
      return "Z";
    case "rotate_log":
      return "V";
    default:
      return (
        typeCodeIn(noArgumentCodes, request.kind) ?? typeCodeIn(argumentCodes, request.kind) ?? ""
      );
  }
}

const typeCodeIn = (table: object, kind: string): string | undefined =>
  Object.entries(table).find(([, value]) => value === kind)?.[0];

export function encodeRequest(request: PcpRequest): Uint8Array {
  return encodeFrame(requestTypeCode(request), (body) => {
    switch (request.kind) {
      case "authenticate":
        return body.cstring(request.user).cstring(request.response);
      case "set":
        return body.cstring(request.name).cstring(request.value);
      case "promote_node":
        return body
          .cstring(`${request.argument} `)
          .int8((request.switchover ? "s" : "n").charCodeAt(0));
      case "stop":
        return body.int8(request.mode.charCodeAt(0));
      case "reload":
      case "rotate_log":
        return body.int8(request.scope.charCodeAt(0));
      default:
        return "argument" in request ? body.cstring(request.argument) : body;
    }
  });
}

/** Recovery shares its response code with attach, and promote with detach. */
export function replyTypeCode(request: PcpRequest): string {
  if (request.kind === "recovery_node") return "c";
  if (request.kind === "promote_node") return "d";
  return requestTypeCode(request).toLowerCase();
}

/** Undefined if not an integer. Pgpool-II would read 0, which is a valid node id. */
export function integerOf(text: string): number | undefined {
  if (!/^\s*[+-]?\d+\s*$/.test(text)) return undefined;
  return Math.max(-0x8000_0000, Math.min(0x7fff_ffff, Number.parseInt(text, 10)));
}

/** @throws PcpError if the argument is not an integer */
export function requireInteger(argument: string): number {
  const number = integerOf(argument);
  if (number !== undefined) return number;
  throw new PcpError("invalid PCP request", { detail: `"${argument}" is not a number` });
}
