/**
 * The log lines of `log_client_messages` and `log_backend_messages`: the name of a message, and of the
 * statement or portal in it.
 */

import { BACKEND, FRONTEND } from "../wire/codes.ts";
import { decodeText } from "../wire/text.ts";

export type MessageLine = { readonly message: string; readonly detail: string | undefined };

const frontendNames = new Map<number, string>(
  Object.entries(FRONTEND).map(([name, type]) => [type, name]),
);
const backendNames = new Map<number, string>(
  Object.entries(BACKEND).map(([name, type]) => [
    type,
    name === "Authentication" ? "AuthenticationRequest" : name,
  ]),
);

/**
 * The line for a message of the client, which is at [at, end). Undefined for an unknown type. CopyData
 * messages are counted by the caller: see `copyDataLine`.
 */
export function clientMessageLine(
  bytes: Uint8Array,
  at: number,
  end: number,
  redact: (sql: string) => string,
): MessageLine | undefined {
  const type = bytes[at];
  const name = type === undefined ? undefined : frontendNames.get(type);
  if (name === undefined) return undefined;
  const body = bytes.subarray(at + 5, end);
  return { message: `${name} message from frontend.`, detail: detailOf(type, body, redact) };
}

/** One line for several CopyData messages, when another message follows. */
export const copyDataLine = (count: number): MessageLine => ({
  message: "CopyData message from frontend.",
  detail: `count: ${count}`,
});

function detailOf(
  type: number | undefined,
  body: Uint8Array,
  redact: (sql: string) => string,
): string | undefined {
  switch (type) {
    case FRONTEND.Query:
      return `query: "${redact(string(body, 0))}"`;
    case FRONTEND.Parse:
      return `statement: "${string(body, 0)}", query: "${redact(string(body, 1))}"`;
    case FRONTEND.Bind:
      return `portal: "${string(body, 0)}", statement: "${string(body, 1)}"`;
    case FRONTEND.Execute:
      return `portal: "${string(body, 0)}"`;
    case FRONTEND.Describe:
    case FRONTEND.Close: {
      const kind = body[0] === 0x53 ? "statement" : "portal";
      return `${kind}: "${string(body.subarray(1), 0)}"`;
    }
    case FRONTEND.FunctionCall: {
      const view = new DataView(body.buffer, body.byteOffset, body.byteLength);
      return body.length < 4 ? undefined : `oid: "${view.getUint32(0)}"`;
    }
    default:
      return undefined;
  }
}

/** The string number `index` at the beginning of the body; empty when there are fewer. */
function string(body: Uint8Array, index: number): string {
  let from = 0;
  for (let left = index; left > 0; left--) {
    const zero = body.indexOf(0, from);
    if (zero < 0) return "";
    from = zero + 1;
  }
  const end = body.indexOf(0, from);
  return decodeText(body.subarray(from, end < 0 ? body.length : end));
}

/**
 * With log_backend_messages = terse, repeated messages from a node are counted and logged when the
 * type changes. Pgpool-II loses the last count at session end; here `flush` returns it.
 */
export class BackendMessageLines {
  readonly #last: ({ readonly type: number; count: number } | undefined)[] = [];

  verbose(node: number, type: number): string | undefined {
    const name = backendNames.get(type);
    return name === undefined ? undefined : `${name} message from backend ${node}`;
  }

  terse(node: number, type: number): readonly string[] {
    const last = this.#last[node];
    if (last?.type === type) {
      last.count++;
      return none;
    }
    this.#last[node] = { type, count: 0 };
    const line = this.verbose(node, type);
    const before = repeated(node, last);
    return line === undefined ? before : [...before, line];
  }

  flush(): readonly string[] {
    return this.#last.splice(0).flatMap((last, node) => repeated(node, last));
  }
}

const none: readonly string[] = [];

function repeated(
  node: number,
  last: { readonly type: number; readonly count: number } | undefined,
): readonly string[] {
  const name = last === undefined || last.count === 0 ? undefined : backendNames.get(last.type);
  if (name === undefined || last === undefined) return none;
  return [`last ${name} message from backend ${node} repeated ${last.count} times`];
}
