/**
 * SCRAM-SHA-256 (RFC 5802, RFC 7677) client and server, as generators that yield to send a message
 * or run PBKDF2. server.ts and client.ts wrap the messages in the PostgreSQL protocol.
 *
 * Channel binding (RFC 5929, `tls-server-end-point`) ties a proof to the server certificate that
 * the client saw.
 */
import { AuthenticationFailed, ProtocolViolation } from "../base/errors.ts";
import { encodeText } from "../wire/text.ts";
import { decodeBase64, encodeBase64, equalSecrets, hmacSha256, sha256, xorBytes } from "./bytes.ts";
import { saslprep } from "./saslprep.ts";
import {
  type Derivation,
  type ScramKeys,
  type ScramVerifier,
  sameSaltParams,
  scramIterationsMax,
  scramKeySize,
} from "./scram_keys.ts";

export const scramMechanism = "SCRAM-SHA-256";
/** With channel binding. */
export const scramPlusMechanism = "SCRAM-SHA-256-PLUS";

/**
 * The mechanisms that a server offers. `endPoint` is the hash of its certificate when the connection is
 * encrypted.
 */
export const offeredMechanisms = (endPoint: Uint8Array | undefined): readonly string[] =>
  endPoint === undefined ? [scramMechanism] : [scramPlusMechanism, scramMechanism];

/** In bytes. PostgreSQL's messages are under 200. */
export const saslMessageSizeMax = 2048;

export type ScramEffect =
  /** Send this message and resume with the peer's next one. */
  | { readonly kind: "scram_message"; readonly text: string }
  /** Run PBKDF2, or use a cached result, and resume with the keys. */
  | ({ readonly kind: "derive" } & Derivation);

export type ScramReply =
  | { readonly kind: "scram_message"; readonly text: string }
  | { readonly kind: "derived"; readonly keys: ScramKeys };

export type ScramExchange<Result> = Generator<ScramEffect, Result, ScramReply>;

function* roundTrip(text: string): ScramExchange<string> {
  const reply = yield { kind: "scram_message", text };
  if (reply.kind !== "scram_message") throw new TypeError("SCRAM expected the peer's message");
  return reply.text;
}

/** Requests key derivation for a raw password. Applies SASLprep. */
export function* requestKeys(
  password: Uint8Array,
  salting: { readonly salt: Uint8Array; readonly iterations: number },
): ScramExchange<ScramKeys> {
  const { salt, iterations } = salting;
  const reply = yield { kind: "derive", password: saslprep(password), salt, iterations };
  if (reply.kind !== "derived") throw new TypeError("SCRAM expected derived keys");
  return reply.keys;
}

// --- Server ---

/**
 * A valid proof reveals `clientKey`, which is password-equivalent for all servers with the same
 * verifier.
 */
type ScramServerResult =
  | { readonly ok: true; readonly serverFinal: string; readonly clientKey: Uint8Array }
  | { readonly ok: false };

/**
 * Verifies a client against `verifier`. The client's first message has been received, and the caller sends
 * the last one (`serverFinal`). A wrong password gives `ok: false`, and a malformed message raises
 * ProtocolViolation.
 *
 * `nonce` is the server's part: random Base64 text of at least 18 bytes.
 */
export function* scramServer(options: {
  readonly clientFirst: string;
  readonly verifier: ScramVerifier;
  readonly nonce: string;
  /** The mechanism that the client has chosen from `offeredMechanisms`. */
  readonly mechanism?: string;
  readonly endPoint?: Uint8Array | undefined;
}): ScramExchange<ScramServerResult> {
  const { verifier, endPoint, mechanism = scramMechanism } = options;
  const isBound = mechanism === scramPlusMechanism;
  const first = readClientFirst(options.clientFirst, { isBound, mayBind: endPoint !== undefined });
  const nonce = first.nonce + options.nonce;
  const serverFirst = `r=${nonce},s=${encodeBase64(verifier.salt)},i=${verifier.iterations}`;

  const clientFinal = yield* roundTrip(serverFirst);
  const binding = bindingOf(first.gs2Header, isBound ? endPoint : undefined);
  const final = readClientFinal(clientFinal, { nonce, binding });
  const authMessage = encodeText(`${first.bare},${serverFirst},${final.withoutProof}`);
  const clientKey = xorBytes(final.proof, hmacSha256(verifier.storedKey, authMessage));
  if (!equalSecrets(sha256(clientKey), verifier.storedKey)) return { ok: false };
  const signature = hmacSha256(verifier.serverKey, authMessage);
  return { ok: true, serverFinal: `v=${encodeBase64(signature)}`, clientKey };
}

type ClientFirst = { readonly gs2Header: string; readonly bare: string; readonly nonce: string };

/** The value of the attribute `c` in the client's last message. */
const bindingOf = (gs2Header: string, endPoint: Uint8Array | undefined): string =>
  encodeBase64(Buffer.concat([encodeText(gs2Header), endPoint ?? new Uint8Array(0)]));

/** `n,,n=user,r=nonce`. The user name is ignored in favor of the startup packet's. */
function readClientFirst(
  text: string,
  { isBound, mayBind }: { readonly isBound: boolean; readonly mayBind: boolean },
): ClientFirst {
  const flag = text[0];
  const header = flag === "p" ? (text.split(",", 1)[0] ?? "") : text.slice(0, 1);
  if (flag !== "p" && flag !== "n" && flag !== "y")
    throw malformed(`unexpected channel-binding flag "${flag ?? ""}"`);
  if (flag === "p" && !isBound)
    throw malformed("client requires SCRAM channel binding, but did not select SCRAM-SHA-256-PLUS");
  if (flag !== "p" && isBound)
    throw malformed("client selected SCRAM channel binding, but sent no binding data");
  if (flag === "p" && header !== "p=tls-server-end-point")
    throw malformed("unsupported SCRAM channel-binding type");
  // The client supports channel binding but did not see the offer: a possible downgrade attack.
  if (flag === "y" && mayBind)
    throw malformed("client assumes that the server lacks channel binding, but it is supported");
  const rest = text.slice(header.length);
  if (rest[0] !== ",") throw malformed("comma expected after the channel-binding flag");
  if (rest[1] === "a")
    throw malformed("client uses authorization identity, but it is not supported");
  if (rest[1] !== ",") throw malformed("comma expected after the authorization identity");

  const bare = rest.slice(2);
  const attributes = splitAttributes(bare, "client-first-message");
  if (attributes[0]?.name === "m") {
    throw malformed("client requires an unsupported SCRAM extension");
  }
  expectAttribute(attributes[0], "n");
  const nonce = expectAttribute(attributes[1], "r");
  checkNonce(nonce);
  return { gs2Header: `${header},,`, bare, nonce };
}

/** `c=binding,r=nonce,p=proof`, the proof being last. */
function readClientFinal(
  text: string,
  expected: { readonly nonce: string; readonly binding: string },
): { readonly withoutProof: string; readonly proof: Uint8Array } {
  const attributes = splitAttributes(text, "client-final-message");
  const binding = expectAttribute(attributes[0], "c");
  if (binding !== expected.binding) {
    throw malformed("unexpected SCRAM channel-binding attribute in client-final-message");
  }
  const nonce = expectAttribute(attributes[1], "r");
  if (!equalSecrets(encodeText(nonce), encodeText(expected.nonce)))
    throw malformed("nonce does not match");
  if (attributes.slice(2, -1).some(({ name }) => name === "p")) {
    throw malformed("garbage found at the end of client-final-message");
  }
  const encoded = attributes.length > 2 ? expectAttribute(attributes.at(-1), "p") : undefined;
  const proof = decodeBase64(encoded ?? "");
  if (proof?.length !== scramKeySize) throw malformed("malformed proof in client-final-message");
  return { withoutProof: text.slice(0, text.lastIndexOf(",p=")), proof };
}

// --- Client ---

/** The password, or just the keys for one verifier. */
export type ScramClientSecret =
  | { readonly kind: "password"; readonly password: Uint8Array }
  | {
      readonly kind: "keys";
      readonly clientKey: Uint8Array;
      readonly serverKey: Uint8Array;
      readonly salt: Uint8Array;
      readonly iterations: number;
    };

/** The mechanism that a client chooses from the server's offer; undefined without SCRAM. */
export function chooseMechanism(
  offered: readonly string[],
  endPoint: Uint8Array | undefined,
): string | undefined {
  if (endPoint !== undefined && offered.includes(scramPlusMechanism)) return scramPlusMechanism;
  return offered.includes(scramMechanism) ? scramMechanism : undefined;
}

/**
 * Sends the client proof and verifies the server signature. `nonce` is random Base64. As in libpq
 * the user name is empty, since PostgreSQL uses the startup packet's.
 */
export function* scramClient(options: {
  readonly secret: ScramClientSecret;
  readonly nonce: string;
  /** The result of `chooseMechanism`. */
  readonly mechanism?: string;
  readonly endPoint?: Uint8Array | undefined;
}): ScramExchange<void> {
  const { endPoint } = options;
  const isBound = options.mechanism === scramPlusMechanism;
  const gs2Header = isBound ? "p=tls-server-end-point,," : endPoint === undefined ? "n,," : "y,,";
  const bare = `n=,r=${options.nonce}`;
  const serverFirst = yield* roundTrip(gs2Header + bare);
  const challenge = readServerFirst(serverFirst, options.nonce);

  const keys = yield* clientKeys(options.secret, challenge);
  const binding = bindingOf(gs2Header, isBound ? endPoint : undefined);
  const withoutProof = `c=${binding},r=${challenge.nonce}`;
  const authMessage = encodeText(`${bare},${serverFirst},${withoutProof}`);
  const storedKey = sha256(keys.clientKey);
  const proof = xorBytes(keys.clientKey, hmacSha256(storedKey, authMessage));

  const serverFinal = yield* roundTrip(`${withoutProof},p=${encodeBase64(proof)}`);
  const signature = readServerFinal(serverFinal);
  if (!equalSecrets(signature, hmacSha256(keys.serverKey, authMessage))) {
    throw new AuthenticationFailed("SCRAM authentication failed", {
      detail: "incorrect server signature",
      severity: "ERROR",
    });
  }
}

function* clientKeys(
  secret: ScramClientSecret,
  challenge: { readonly salt: Uint8Array; readonly iterations: number },
): ScramExchange<{ readonly clientKey: Uint8Array; readonly serverKey: Uint8Array }> {
  if (secret.kind === "password") return yield* requestKeys(secret.password, challenge);
  if (sameSaltParams(secret, challenge)) return secret;
  throw new VerifierMismatch();
}

/** The keys do not match the server's verifier, for example after a password change. */
export class VerifierMismatch extends AuthenticationFailed {
  constructor(options: { readonly server?: string; readonly user?: string } = {}) {
    const { server = "the backend", user = "user" } = options;
    super("failed to authenticate with backend using SCRAM", {
      detail: `the SCRAM verifier that authenticated the client differs from that of ${server}`,
      hint: `Store the same on all servers: set the password by \\password "${user}" in psql through pgpool; or SELECT rolpassword FROM pg_authid on one server, then ALTER ROLE "${user}" PASSWORD '…' with that text on the others. After a change of the password bring pool_passwd up to date, if it has the verifier.`,
      severity: "ERROR",
      sqlstate: "28P01",
    });
  }
}

/** `r=nonce,s=salt,i=iterations` and nothing else, as libpq reads it. */
function readServerFirst(
  text: string,
  clientNonce: string,
): { readonly nonce: string; readonly salt: Uint8Array; readonly iterations: number } {
  const attributes = splitAttributes(text, "server-first-message");
  const nonce = expectAttribute(attributes[0], "r");
  checkNonce(nonce);
  if (!nonce.startsWith(clientNonce) || nonce.length === clientNonce.length) {
    throw malformed("invalid SCRAM response (nonce mismatch)");
  }
  const salt = decodeBase64(expectAttribute(attributes[1], "s"));
  if (salt === undefined || salt.length === 0) throw malformed("invalid salt");
  const iterations = readIterations(expectAttribute(attributes[2], "i"));
  if (attributes.length > 3) throw malformed("garbage at end of server-first-message");
  return { nonce, salt, iterations };
}

function readIterations(text: string): number {
  const iterations = /^[1-9][0-9]{0,9}$/.test(text) ? Number(text) : 0;
  if (iterations === 0) throw malformed("invalid iteration count");
  if (iterations > scramIterationsMax) {
    throw malformed(`iteration count ${iterations} exceeds the limit of ${scramIterationsMax}`);
  }
  return iterations;
}

/** `v=signature`, or `e=reason` when the server refuses. */
function readServerFinal(text: string): Uint8Array {
  const attributes = splitAttributes(text, "server-final-message");
  if (attributes[0]?.name === "e") {
    throw new AuthenticationFailed("SCRAM authentication failed", {
      detail: `error received from server in SCRAM exchange: ${attributes[0].value}`,
      severity: "ERROR",
    });
  }
  const signature = decodeBase64(expectAttribute(attributes[0], "v"));
  if (signature?.length !== scramKeySize) throw malformed("invalid server signature");
  if (attributes.length > 1) throw malformed("garbage at end of server-final-message");
  return signature;
}

// --- Attributes ------------------------------------------------------------------------------

type Attribute = { readonly name: string; readonly value: string };

const malformed = (detail: string): ProtocolViolation =>
  new ProtocolViolation("malformed SCRAM message", { detail });

/** `a=value,b=value`: every part is one letter, an equals sign and a value. */
function splitAttributes(text: string, what: string): readonly Attribute[] {
  if (text.length > saslMessageSizeMax) throw malformed(`${what} is too long`);
  return text.split(",").map((part) => {
    if (!/^[A-Za-z]=[^\0]*$/.test(part)) throw malformed(`attribute expected in ${what}`);
    return { name: part.slice(0, 1), value: part.slice(2) };
  });
}

function expectAttribute(attribute: Attribute | undefined, name: string): string {
  if (attribute?.name === name) return attribute.value;
  throw malformed(`expected attribute "${name}" but found "${attribute?.name ?? ""}"`);
}

/** RFC 5802: printable ASCII except the comma, which `splitAttributes` has removed. */
function checkNonce(nonce: string): void {
  if (!/^[\x21-\x7e]+$/.test(nonce)) throw malformed("non-printable characters in SCRAM nonce");
}
