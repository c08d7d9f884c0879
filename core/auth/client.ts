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
  type AuthExchange,
  type BackendSecret,
  type PassThroughClient,
  type PasswordAuthMethod,
  promptClient,
  type RequestedAuth,
  receive,
  runScram,
  secretFor,
  send,
} from "./exchange.ts";
import { md5Hash, md5Response } from "./password.ts";
import {
  chooseMechanism,
  offeredMechanisms,
  type ScramClientSecret,
  saslMessageSizeMax,
  scramClient,
  scramMechanism,
  scramPlusMechanism,
} from "./scram.ts";

type BackendLogin = {
  /** The method the server requested; `trust` if none. */
  readonly authMethod: RequestedAuth | "trust";
  /** Copies of messages received before AuthenticationOk, to forward to the client in order. */
  readonly forwarded: readonly Uint8Array[];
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
    return this.#field("C");
  }

  /** The server's source function that raised the error. */
  get routine(): string | undefined {
    return this.#field("R");
  }

  #field(type: "C" | "R"): string | undefined {
    const message = decodeBackend(frameOf(this.response));
    return message.kind === "ErrorResponse" ? errorField(message, type) : undefined;
  }

  /** Whether a retry may succeed: the server is starting, stopping or out of connections. */
  get isTemporary(): boolean {
    const { code } = this;
    return code !== undefined && TEMPORARY_SQLSTATES.has(code);
  }
}

/** cannot_connect_now, too_many_connections, admin_shutdown, crash_shutdown. */
const TEMPORARY_SQLSTATES = new Set(["57P03", "53300", "57P01", "57P02"]);

/**
 * Responds to the server's authentication request, collecting NegotiateProtocolVersion and notices.
 * `scramNonce` is 18 fresh random bytes in Base64.
 */
export function* loginToBackend(login: {
  readonly user: string;
  readonly scramNonce: string;
  /** Hash of the server's certificate, if TLS is in use. */
  readonly endPoint?: Uint8Array | undefined;
  readonly requiresChannelBinding?: boolean;
}): AuthExchange<BackendLogin> {
  const forwarded: Uint8Array[] = [];
  const first = yield* receiveAuthentication(forwarded, undefined);
  if (login.requiresChannelBinding) requireChannelBinding(first, login.endPoint);
  if (first.kind === "AuthenticationOk") return { authMethod: "trust", forwarded };
  const authMethod = authMethodOf(first);
  const secret = yield* secretFor(authMethod);
  if (authMethod === "oauth") {
    if (secret.kind !== "client") throw noKnownMechanism();
    return yield* loginByOauth(secret.client, forwarded);
  }
  if (secret.kind === "client") {
    if (login.requiresChannelBinding) {
      throw new ChannelBindingUnavailable("pass-through authentication cannot enforce it", {
        hint: "Set auth_user, or give the user an entry in pool_passwd.",
      });
    }
    yield* passThroughAuth(first, secret.client, { forwarded, endPoint: login.endPoint });
    return yield* expectAuthOk(authMethod, forwarded);
  }
  switch (first.kind) {
    case "AuthenticationCleartextPassword":
      yield* sendPassword(clearTextOf(secret, authMethod));
      break;
    case "AuthenticationMD5Password":
      yield* sendPassword(encodeText(md5Response(md5HashFor(secret, login.user), first.salt)));
      break;
    case "AuthenticationSASL":
      yield* loginByScram(scramSecretOf(secret), login, first.mechanisms, forwarded);
      break;
    default:
      throw unsupported(first.kind);
  }
  return yield* expectAuthOk(authMethod, forwarded);
}

export class ChannelBindingUnavailable extends AuthenticationFailed {}

/** Runs before any secret is sent, since the server is not authenticated yet. */
function requireChannelBinding(
  request: AuthenticationRequest,
  endPoint: Uint8Array | undefined,
): void {
  if (endPoint === undefined) {
    throw new ChannelBindingUnavailable("the connection has no TLS certificate that supports it", {
      hint: "Connect over TCP with TLS, to a server whose certificate is signed with RSA or ECDSA.",
    });
  }
  const isOffered =
    request.kind === "AuthenticationSASL" && request.mechanisms.includes(scramPlusMechanism);
  if (isOffered && authMethodOf(request) === "scram-sha-256") return;
  throw new ChannelBindingUnavailable(`the server did not offer ${scramPlusMechanism}`, {
    hint: "Use scram-sha-256 for this user in the server's pg_hba.conf.",
  });
}

/** Rejects a second authentication request, which could be an attempt to harvest passwords. */
function* expectAuthOk(
  authMethod: RequestedAuth,
  forwarded: Uint8Array[],
): AuthExchange<BackendLogin> {
  const last = yield* receiveAuthentication(forwarded, authMethod);
  if (last.kind === "AuthenticationOk") return { authMethod, forwarded };
  throw unexpectedMessage(last.kind);
}

type AuthenticationRequest = Extract<BackendMessage, { readonly kind: `Authentication${string}` }>;

function authMethodOf(request: AuthenticationRequest): RequestedAuth {
  switch (request.kind) {
    case "AuthenticationCleartextPassword":
      return "password";
    case "AuthenticationMD5Password":
      return "md5";
    case "AuthenticationSASL":
      if (request.mechanisms.includes(scramMechanism)) return "scram-sha-256";
      if (request.mechanisms.includes(oauthMechanism)) return "oauth";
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
  forwarded: Uint8Array[],
): AuthExchange<void> {
  const { scramNonce: nonce, endPoint } = login;
  const mechanism = chooseMechanism(offered, endPoint) ?? scramMechanism;
  let isFirst = true;
  const scram = scramClient({ secret, nonce, mechanism, endPoint });
  yield* runScram(scram, function* exchange(text) {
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
    const response = yield* receiveAuthentication(forwarded, "scram-sha-256");
    if (response.kind !== expected) throw unexpectedMessage(response.kind);
    return saslText(response.data);
  });
}

function saslText(data: Uint8Array): string {
  if (data.length <= saslMessageSizeMax) return decodeText(data);
  throw new ProtocolViolation("malformed SCRAM message", { detail: "message is too long" });
}

// --- Pass-through ---

/** Forwards the exchange between client and server, up to but excluding AuthenticationOk. */
function* passThroughAuth(
  first: AuthenticationRequest,
  client: PassThroughClient,
  server: { readonly forwarded: Uint8Array[]; readonly endPoint: Uint8Array | undefined },
): AuthExchange<void> {
  const { forwarded } = server;
  if (first.kind === "AuthenticationMD5Password") {
    yield* forwardResponse(yield* promptClient(client, encodeBackend(first)), "password");
    return;
  }
  if (first.kind !== "AuthenticationSASL") throw unsupported(first.kind);
  // With channel binding the client must have seen the server's certificate.
  const isSame = isSameCertificate(client.endPoint, server.endPoint);
  const supported = isSame ? offeredMechanisms(client.endPoint) : [scramMechanism];
  const mechanisms = first.mechanisms.filter((each) => supported.includes(each));
  const initialResponse = yield* promptClient(
    client,
    encodeBackend({ kind: "AuthenticationSASL", mechanisms }),
  );
  if (!isSame && first.mechanisms.includes(scramPlusMechanism))
    checkBindingDowngrade(initialResponse);
  yield* forwardResponse(initialResponse, "sasl_initial");
  for (let round = 0; round < saslRoundsMax; round++) {
    const message = yield* receiveAuthentication(forwarded, "scram-sha-256");
    if (message.kind === "AuthenticationSASLFinal") return client.send(encodeBackend(message));
    if (message.kind !== "AuthenticationSASLContinue") throw unexpectedMessage(message.kind);
    yield* forwardResponse(yield* promptClient(client, encodeBackend(message)), "sasl");
  }
  throw unexpectedMessage("AuthenticationSASLContinue");
}

const oauthMechanism = "OAUTHBEARER";

/**
 * Forwards the client's token (RFC 7628). If it is invalid, the server sends discovery information,
 * the client acknowledges it, and the server rejects the login.
 */
function* loginByOauth(
  client: PassThroughClient,
  forwarded: Uint8Array[],
): AuthExchange<BackendLogin> {
  const authMethod = "oauth";
  const offer = encodeBackend({ kind: "AuthenticationSASL", mechanisms: [oauthMechanism] });
  yield* forwardResponse(yield* promptClient(client, offer), "sasl_initial");
  const response = yield* receiveAuthentication(forwarded, authMethod);
  if (response.kind === "AuthenticationOk") return { authMethod, forwarded };
  if (response.kind !== "AuthenticationSASLContinue") throw unexpectedMessage(response.kind);
  yield* forwardResponse(yield* promptClient(client, encodeBackend(response)), "sasl");
  return yield* expectAuthOk(authMethod, forwarded);
}

const isSameCertificate = (ours: Uint8Array | undefined, theirs: Uint8Array | undefined) =>
  ours !== undefined && theirs !== undefined && equalSecrets(ours, theirs);

/** SCRAM takes one round, plus one if the client sends no initial response. */
const saslRoundsMax = 2;

/** Forwards only authentication responses, since the client has no session yet. */
function* forwardResponse(
  response: Frame,
  phase: "password" | "sasl_initial" | "sasl",
): AuthExchange<void> {
  const message = decodeFrontend(response, phase);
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
function checkBindingDowngrade(initialResponse: Frame): void {
  const message = decodeFrontend(initialResponse, "sasl_initial");
  if (message.kind !== "SASLInitialResponse" || message.response?.[0] !== 0x79) return;
  throw new AuthenticationFailed("failed to authenticate with backend using SCRAM", {
    detail: "SCRAM cannot be passed through between TLS connections with different certificates.",
    hint: "Set auth_user, give the user an entry in pool_passwd, or set allow_clear_text_frontend_auth = on.",
  });
}

// --- Messages --------------------------------------------------------------------------------

function* sendPassword(password: Uint8Array): AuthExchange<void> {
  yield* send(encodeFrontend({ kind: "PasswordMessage", password: decodeText(password) }));
}

/** Returns the next Authentication message. Messages for the client are appended to `forwarded`. */
function* receiveAuthentication(
  forwarded: Uint8Array[],
  attemptedMethod: RequestedAuth | undefined,
): AuthExchange<AuthenticationRequest> {
  for (;;) {
    const frame = yield* receive();
    switch (frame.type) {
      case BACKEND.Authentication:
        return decodeAuthentication(frame);
      case BACKEND.ErrorResponse:
        throw refusal(frame, attemptedMethod);
      case BACKEND.NoticeResponse:
      case BACKEND.NegotiateProtocolVersion:
        if (forwarded.length >= FORWARDED_MAX) throw unexpectedMessage("NoticeResponse");
        forwarded.push(frame.raw.slice());
        break;
      default:
        throw unexpectedKind(frame.type);
    }
  }
}

/** Limit on messages for the client before AuthenticationOk. */
const FORWARDED_MAX = 16;

function decodeAuthentication(frame: Frame): AuthenticationRequest {
  const code = frame.body.length < 4 ? -1 : int32At(frame.body, 0);
  if (!knownCodes.has(code)) throw unsupportedCode(code);
  const message = decodeBackend(frame);
  if (isAuthentication(message)) return message;
  throw unexpectedMessage(message.kind);
}

const knownCodes: ReadonlySet<number> = new Set(Object.values(AUTHENTICATION));

const isAuthentication = (message: BackendMessage): message is AuthenticationRequest =>
  message.kind.startsWith("Authentication");

// --- Secrets ---------------------------------------------------------------------------------

function clearTextOf(secret: BackendSecret, authMethod: PasswordAuthMethod): Uint8Array {
  if (secret.kind === "clear") return secret.password;
  throw noValidPassword(authMethod);
}

function md5HashFor(secret: BackendSecret, user: string): string {
  switch (secret.kind) {
    case "md5":
      return secret.hash;
    case "clear":
      return md5Hash(secret.password, user);
    case "scram":
    case "client":
    case "external":
      throw passwordTypeMismatch("md5");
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
    case "external":
      throw passwordTypeMismatch("scram-sha-256");
  }
}

// --- Errors ----------------------------------------------------------------------------------

/**
 * No stored password satisfies this request. The messages match Pgpool-II's. `reason` is for the
 * log.
 */
export function noValidPassword(
  authMethod: PasswordAuthMethod,
  reason?: string,
  sqlstate = "XX000",
): AuthenticationFailed {
  const actualError = "no password is available for the server login";
  const cause =
    reason === undefined ? undefined : new AuthenticationFailed(actualError, { detail: reason });
  const refuse = (message: string, detail: string) =>
    new AuthenticationFailed(message, { detail, severity: "ERROR", sqlstate, cause });
  switch (authMethod) {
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
export const passwordTypeMismatch = (
  authMethod: PasswordAuthMethod,
  reason?: string,
): AuthenticationFailed => noValidPassword(authMethod, reason, "28P01");

function refusal(frame: Frame, attemptedMethod: RequestedAuth | undefined): BackendRefused {
  const message = decodeBackend(frame);
  const text = message.kind === "ErrorResponse" ? (errorField(message, "M") ?? "") : "";
  const response = frame.raw.slice();
  const what =
    attemptedMethod === undefined ? "backend authentication failed" : "authentication failed";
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

const unexpectedMessage = (kind: string): ProtocolViolation =>
  new ProtocolViolation(`unexpected ${kind} message from backend during authentication`);
