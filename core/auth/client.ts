/**
 * Authenticates pgpool to a PostgreSQL server, from the startup packet to AuthenticationOk. The
 * server chooses the method. The caller supplies the secret, and may have to authenticate its
 * client first.
 */
import { AuthenticationFailed, ProtocolViolation } from "../base/errors.ts";
import { type BackendMessage, decodeBackend, encodeBackend, errorField } from "../wire/backend.ts";
import { int32At } from "../wire/bytes.ts";
import { AUTHENTICATION, BACKEND } from "../wire/codes.ts";
import { type Frame, frameOf } from "../wire/frame.ts";
import { decodeFrontend, encodeFrontend } from "../wire/frontend.ts";
import { decodeText, encodeText } from "../wire/text.ts";
import { equalSecrets } from "./bytes.ts";
import {
  type AuthDialogue,
  askClient,
  type BackendDemand,
  type BackendSecret,
  type ClientVoice,
  carryScram,
  type PasswordDemand,
  receive,
  secretFor,
  send,
} from "./dialogue.ts";
import { md5Hash, md5Response } from "./password.ts";
import {
  boundMechanism,
  chooseMechanism,
  offeredMechanisms,
  type ScramClientSecret,
  saslMessageSizeMax,
  scramClient,
  scramMechanism,
} from "./scram.ts";

type BackendLogin = {
  /** The method the server requested; `trust` if none. */
  readonly demand: BackendDemand | "trust";
  /** Copies of messages received before AuthenticationOk, to forward to the client in order. */
  readonly relayed: readonly Uint8Array[];
};

/** The server rejected the login. `response` is a copy of its ErrorResponse, for forwarding. */
export class BackendRefused extends AuthenticationFailed {
  readonly response: Uint8Array;

  constructor(message: string, detail: string, response: Uint8Array) {
    super(message, { detail, severity: "ERROR" });
    this.response = response;
  }

  /** The SQLSTATE; undefined when the server gave none. */
  get code(): string | undefined {
    const message = decodeBackend(frameOf(this.response));
    return message.kind === "ErrorResponse" ? errorField(message, "C") : undefined;
  }

  /** Whether a retry may succeed: the server is starting, stopping or out of connections. */
  get isTemporary(): boolean {
    const { code } = this;
    return code !== undefined && temporary.has(code);
  }
}

/** cannot_connect_now, too_many_connections, admin_shutdown, crash_shutdown. */
const temporary = new Set(["57P03", "53300", "57P01", "57P02"]);

/**
 * Responds to the server's authentication request, collecting NegotiateProtocolVersion and notices.
 * `scramNonce` is 18 fresh random bytes in Base64.
 */
export function* loginToBackend(login: {
  readonly user: string;
  readonly scramNonce: string;
  /** Hash of the server's certificate, if TLS is in use. */
  readonly endPoint?: Uint8Array | undefined;
}): AuthDialogue<BackendLogin> {
  const relayed: Uint8Array[] = [];
  const first = yield* receiveAuthentication(relayed, undefined);
  if (first.kind === "AuthenticationOk") return { demand: "trust", relayed };
  const demand = demandOf(first);
  const secret = yield* secretFor(demand);
  if (demand === "oauth") {
    if (secret.kind !== "client") throw noKnownMechanism();
    return yield* loginByToken(secret.client, relayed);
  }
  if (secret.kind === "client") {
    yield* answerByClient(first, secret.client, { relayed, endPoint: login.endPoint });
    return yield* concluded(demand, relayed);
  }
  switch (first.kind) {
    case "AuthenticationCleartextPassword":
      yield* sendPassword(clearTextOf(secret, demand));
      break;
    case "AuthenticationMD5Password":
      yield* sendPassword(encodeText(md5Response(md5HashFor(secret, login.user), first.salt)));
      break;
    case "AuthenticationSASL":
      yield* loginByScram(scramSecretOf(secret), login, first.mechanisms, relayed);
      break;
    default:
      throw unsupported(first.kind);
  }
  return yield* concluded(demand, relayed);
}

/** Rejects a second authentication request, which could be an attempt to harvest passwords. */
function* concluded(demand: BackendDemand, relayed: Uint8Array[]): AuthDialogue<BackendLogin> {
  const last = yield* receiveAuthentication(relayed, demand);
  if (last.kind === "AuthenticationOk") return { demand, relayed };
  throw outOfTurn(last.kind);
}

type AuthenticationRequest = Extract<BackendMessage, { readonly kind: `Authentication${string}` }>;

function demandOf(request: AuthenticationRequest): BackendDemand {
  switch (request.kind) {
    case "AuthenticationCleartextPassword":
      return "password";
    case "AuthenticationMD5Password":
      return "md5";
    case "AuthenticationSASL":
      if (request.mechanisms.includes(scramMechanism)) return "scram-sha-256";
      if (request.mechanisms.includes(tokenMechanism)) return "oauth";
      throw noKnownMechanism();
    default:
      throw unsupported(request.kind);
  }
}

const noKnownMechanism = () =>
  new AuthenticationFailed("failed to authenticate with backend", {
    detail: `none of the server's SASL authentication mechanisms are supported`,
    severity: "ERROR",
  });

// --- SCRAM -----------------------------------------------------------------------------------

/** `scramClient` has checked the server's signature before AuthenticationOk is accepted. */
function* loginByScram(
  secret: ScramClientSecret,
  login: { readonly scramNonce: string; readonly endPoint?: Uint8Array | undefined },
  offered: readonly string[],
  relayed: Uint8Array[],
): AuthDialogue<void> {
  const { scramNonce: nonce, endPoint } = login;
  const mechanism = chooseMechanism(offered, endPoint) ?? scramMechanism;
  let isFirst = true;
  const scram = scramClient({ secret, nonce, mechanism, endPoint });
  yield* carryScram(scram, function* exchange(text) {
    const data = encodeText(text);
    const expected = isFirst ? "AuthenticationSASLContinue" : "AuthenticationSASLFinal";
    yield* send(
      encodeFrontend(
        isFirst
          ? { kind: "SASLInitialResponse", mechanism, response: data }
          : { kind: "SASLResponse", data },
      ),
    );
    isFirst = false;
    const answer = yield* receiveAuthentication(relayed, "scram-sha-256");
    if (answer.kind !== expected) throw outOfTurn(answer.kind);
    return saslText(answer.data);
  });
}

function saslText(data: Uint8Array): string {
  if (data.length <= saslMessageSizeMax) return decodeText(data);
  throw new ProtocolViolation("malformed SCRAM message", { detail: "message is too long" });
}

// --- Pass-through ---

/** Forwards the exchange between client and server, up to but excluding AuthenticationOk. */
function* answerByClient(
  first: AuthenticationRequest,
  client: ClientVoice,
  server: { readonly relayed: Uint8Array[]; readonly endPoint: Uint8Array | undefined },
): AuthDialogue<void> {
  const { relayed } = server;
  if (first.kind === "AuthenticationMD5Password") {
    yield* passAnswer(yield* askClient(client, encodeBackend(first)), "password");
    return;
  }
  if (first.kind !== "AuthenticationSASL") throw unsupported(first.kind);
  // With channel binding the client must have seen the server's certificate.
  const isSame = isSameCertificate(client.endPoint, server.endPoint);
  const known = isSame ? offeredMechanisms(client.endPoint) : [scramMechanism];
  const mechanisms = first.mechanisms.filter((each) => known.includes(each));
  const opening = yield* askClient(
    client,
    encodeBackend({ kind: "AuthenticationSASL", mechanisms }),
  );
  if (!isSame && first.mechanisms.includes(boundMechanism)) refuseDowngradeAlarm(opening);
  yield* passAnswer(opening, "sasl_initial");
  for (let round = 0; round < saslRoundsMax; round++) {
    const message = yield* receiveAuthentication(relayed, "scram-sha-256");
    if (message.kind === "AuthenticationSASLFinal") return client.tell(encodeBackend(message));
    if (message.kind !== "AuthenticationSASLContinue") throw outOfTurn(message.kind);
    yield* passAnswer(yield* askClient(client, encodeBackend(message)), "sasl");
  }
  throw outOfTurn("AuthenticationSASLContinue");
}

const tokenMechanism = "OAUTHBEARER";

/**
 * Forwards the client's token (RFC 7628). If it is invalid, the server sends discovery information,
 * the client acknowledges it, and the server rejects the login.
 */
function* loginByToken(client: ClientVoice, relayed: Uint8Array[]): AuthDialogue<BackendLogin> {
  const demand = "oauth";
  const offer = encodeBackend({ kind: "AuthenticationSASL", mechanisms: [tokenMechanism] });
  yield* passAnswer(yield* askClient(client, offer), "sasl_initial");
  const answer = yield* receiveAuthentication(relayed, demand);
  if (answer.kind === "AuthenticationOk") return { demand, relayed };
  if (answer.kind !== "AuthenticationSASLContinue") throw outOfTurn(answer.kind);
  yield* passAnswer(yield* askClient(client, encodeBackend(answer)), "sasl");
  return yield* concluded(demand, relayed);
}

const isSameCertificate = (ours: Uint8Array | undefined, theirs: Uint8Array | undefined) =>
  ours !== undefined && theirs !== undefined && equalSecrets(ours, theirs);

/** SCRAM takes one round, plus one if the client sends no initial response. */
const saslRoundsMax = 2;

/** Forwards only authentication responses, since the client has no session yet. */
function* passAnswer(
  answer: Frame,
  phase: "password" | "sasl_initial" | "sasl",
): AuthDialogue<void> {
  const message = decodeFrontend(answer, phase);
  switch (message.kind) {
    case "PasswordMessage":
    case "SASLInitialResponse":
    case "SASLResponse":
      yield* send(encodeFrontend(message));
      break;
    default:
      throw new ProtocolViolation(`unexpected ${message.kind} message during authentication`);
  }
}

/**
 * A TLS client that supports channel binding but was not offered it sends the flag `y`. A server
 * that did offer it to pgpool would treat the flag as a downgrade attack.
 */
function refuseDowngradeAlarm(opening: Frame): void {
  const message = decodeFrontend(opening, "sasl_initial");
  if (message.kind !== "SASLInitialResponse" || message.response?.[0] !== 0x79) return;
  throw new AuthenticationFailed("failed to authenticate with backend using SCRAM", {
    detail:
      "The client and the server are both on encrypted connections with different certificates, which SCRAM cannot be passed between.",
    hint: "Set auth_user, give the user an entry in pool_passwd, or set allow_clear_text_frontend_auth = on.",
  });
}

// --- Messages --------------------------------------------------------------------------------

function* sendPassword(password: Uint8Array): AuthDialogue<void> {
  yield* send(encodeFrontend({ kind: "PasswordMessage", password: decodeText(password) }));
}

/** Returns the next Authentication message. Messages for the client are appended to `forwarded`. */
function* receiveAuthentication(
  relayed: Uint8Array[],
  answered: BackendDemand | undefined,
): AuthDialogue<AuthenticationRequest> {
  for (;;) {
    const frame = yield* receive();
    switch (frame.type) {
      case BACKEND.Authentication:
        return decodeAuthentication(frame);
      case BACKEND.ErrorResponse:
        throw refusal(frame, answered);
      case BACKEND.NoticeResponse:
      case BACKEND.NegotiateProtocolVersion:
        if (relayed.length >= relayedMax) throw outOfTurn("NoticeResponse");
        relayed.push(frame.raw.slice());
        break;
      default:
        throw unexpectedKind(frame.type);
    }
  }
}

/** Limit on messages for the client before AuthenticationOk. */
const relayedMax = 16;

function decodeAuthentication(frame: Frame): AuthenticationRequest {
  const code = frame.body.length < 4 ? -1 : int32At(frame.body, 0);
  if (!knownCodes.has(code)) throw unsupportedCode(code);
  const message = decodeBackend(frame);
  if (isAuthentication(message)) return message;
  throw outOfTurn(message.kind);
}

const knownCodes: ReadonlySet<number> = new Set(Object.values(AUTHENTICATION));

const isAuthentication = (message: BackendMessage): message is AuthenticationRequest =>
  message.kind.startsWith("Authentication");

// --- Secrets ---------------------------------------------------------------------------------

function clearTextOf(secret: BackendSecret, demand: PasswordDemand): Uint8Array {
  if (secret.kind === "clear") return secret.password;
  throw noValidPassword(demand);
}

function md5HashFor(secret: BackendSecret, user: string): string {
  switch (secret.kind) {
    case "md5":
      return secret.hash;
    case "clear":
      return md5Hash(secret.password, user);
    case "scram":
    case "client":
      throw otherKindOfPassword("md5");
  }
}

function scramSecretOf(secret: BackendSecret): ScramClientSecret {
  switch (secret.kind) {
    case "clear":
      return { ...secret, kind: "password" };
    case "scram":
      return { ...secret, kind: "keys" };
    case "md5":
    case "client":
      throw otherKindOfPassword("scram-sha-256");
  }
}

// --- Errors ----------------------------------------------------------------------------------

/**
 * No stored password satisfies this request. The messages match Pgpool-II's. `reason` is for the
 * log.
 */
export function noValidPassword(
  demand: PasswordDemand,
  reason?: string,
  sqlstate = "XX000",
): AuthenticationFailed {
  const truth = "there is no password to log in to the server with";
  const cause =
    reason === undefined ? undefined : new AuthenticationFailed(truth, { detail: reason });
  const refuse = (message: string, detail: string) =>
    new AuthenticationFailed(message, { detail, severity: "ERROR", sqlstate, cause });
  switch (demand) {
    case "md5":
      return refuse("failed to authenticate with backend using md5", "valid password not found");
    case "scram-sha-256":
      return refuse("failed to authenticate with backend using SCRAM", "valid password not found");
    case "password":
      return refuse("clear text password authentication failed", "unable to get the password");
  }
}

/**
 * pgpool has an MD5 hash and the server requests SCRAM, or vice versa. This happens after a
 * password change, and PostgreSQL would report a wrong password.
 */
export const otherKindOfPassword = (
  demand: PasswordDemand,
  reason?: string,
): AuthenticationFailed => noValidPassword(demand, reason, "28P01");

function refusal(frame: Frame, answered: BackendDemand | undefined): BackendRefused {
  const message = decodeBackend(frame);
  const text = message.kind === "ErrorResponse" ? (errorField(message, "M") ?? "") : "";
  const response = frame.raw.slice();
  const what = answered === undefined ? "backend authentication failed" : "authentication failed";
  return new BackendRefused(what, text, response);
}

function unexpectedKind(type: number): AuthenticationFailed {
  const kind = type >= 0x20 && type <= 0x7e ? String.fromCharCode(type) : `\\x${type.toString(16)}`;
  return new AuthenticationFailed("backend authentication failed", {
    detail: `backend response with kind '${kind}' when expecting 'R'`,
    hint: "This issue can be caused by version mismatch (current version 3)",
    severity: "ERROR",
  });
}

const unsupported = (kind: AuthenticationRequest["kind"]): AuthenticationFailed =>
  unsupportedCode(AUTHENTICATION[kind]);

const unsupportedCode = (code: number): AuthenticationFailed =>
  new AuthenticationFailed("failed to authenticate with backend", {
    detail: `unsupported auth kind received from backend: authkind:${code}`,
    severity: "ERROR",
  });

const outOfTurn = (kind: string): ProtocolViolation =>
  new ProtocolViolation(`unexpected ${kind} message from backend during authentication`);
