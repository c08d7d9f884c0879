/**
 * Calls Linux-PAM through bun:ffi. A conversation may block for seconds, so it runs only in the
 * helper process.
 */
import type { Pointer } from "bun:ffi";
import type { PamRequest, PamResponse } from "../../../core/auth/pam.ts";

type Ffi = typeof import("bun:ffi");

const LIBRARY = "libpam.so.0";

/** From _pam_types.h. */
const PAM_SUCCESS = 0;
const PAM_BUF_ERR = 5;
const PAM_CONV_ERR = 19;
const PAM_RHOST = 4;
const PAM_FAIL_DELAY = 10;
const PAM_PROMPT_ECHO_OFF = 1;
const PAM_ERROR_MSG = 3;
const PAM_TEXT_INFO = 4;

const POINTER_SIZE = 8;
/** struct pam_response { char *resp; int resp_retcode; } */
const RESPONSE_SIZE = 16;

/** Returns the reason if PAM is unavailable in this process. */
export function pamProblem(): string | undefined {
  try {
    openPam();
    return undefined;
  } catch (error) {
    return error instanceof Error ? error.message : String(error);
  }
}

type Pam = ReturnType<typeof openPam>;
let opened: Pam | undefined;

function openPam() {
  const ffi = process.getBuiltinModule("bun:ffi") as Ffi | undefined;
  if (ffi === undefined) throw new Error("PAM requires the pgpool executable or Bun");
  const { FFIType: T } = ffi;
  try {
    const { symbols } = ffi.dlopen(LIBRARY, {
      pam_start: { args: [T.ptr, T.ptr, T.ptr, T.ptr], returns: T.i32 },
      pam_set_item: { args: [T.ptr, T.i32, T.ptr], returns: T.i32 },
      pam_authenticate: { args: [T.ptr, T.i32], returns: T.i32 },
      pam_acct_mgmt: { args: [T.ptr, T.i32], returns: T.i32 },
      pam_strerror: { args: [T.ptr, T.i32], returns: T.cstring },
      pam_end: { args: [T.ptr, T.i32], returns: T.i32 },
      // PAM frees the responses, so they must be allocated by libc.
      calloc: { args: [T.u64_fast, T.u64_fast], returns: T.ptr },
      strdup: { args: [T.ptr], returns: T.ptr },
    });
    return { ffi, ...symbols };
  } catch {
    throw new Error(`${LIBRARY} cannot be loaded (install libpam0g, or pam)`);
  }
}

/** Runs one conversation. It blocks this process. */
export function converse(request: PamRequest): PamResponse {
  opened ??= openPam();
  const pam = opened;
  const password = Buffer.from(request.password, "base64");
  const replies = new Conversation(pam, password);
  const delay = new FailDelay(pam);
  const conversation = new BigUint64Array([BigInt(replies.address), 0n]);
  const handle = new BigUint64Array(1);
  const [service, user] = [cString(request.service), cString(request.user)];
  const started = pam.pam_start(service, user, conversation, handle);
  if (started !== PAM_SUCCESS) {
    return refusal(`PAM service "${request.service}" cannot be used (error ${started})`, 0);
  }
  const pamh = Number(handle[0]) as Pointer;
  const host = request.host === undefined ? undefined : cString(request.host);
  const steps: readonly (readonly [string, () => number])[] = [
    ["the host", () => (host ? pam.pam_set_item(pamh, PAM_RHOST, host) : PAM_SUCCESS)],
    ["the delay", () => pam.pam_set_item(pamh, PAM_FAIL_DELAY, delay.address)],
    ["auth", () => pam.pam_authenticate(pamh, 0)],
    ["account", () => pam.pam_acct_mgmt(pamh, 0)],
  ];
  let status = PAM_SUCCESS;
  try {
    for (const [step, run] of steps) {
      status = run();
      if (status === PAM_SUCCESS) continue;
      const reason = [String(pam.pam_strerror(pamh, status)), ...replies.errors].join("; ");
      return refusal(`PAM service "${request.service}", ${step}: ${reason}`, delay.ms);
    }
    return { ok: true };
  } finally {
    pam.pam_end(pamh, status);
    replies.close();
    delay.close();
    password.fill(0);
  }
}

const refusal = (reason: string, delayMs: number): PamResponse => ({ ok: false, reason, delayMs });

const cString = (text: string): Buffer => Buffer.from(`${text}\0`);

/** Responds to each prompt with the password, as PostgreSQL does. */
class Conversation {
  /** PAM error messages, with the password redacted. */
  readonly errors: string[] = [];
  readonly #pam: Pam;
  readonly #password: Buffer;
  readonly #callback;

  constructor(pam: Pam, password: Buffer) {
    const { JSCallback, FFIType: T } = pam.ffi;
    this.#pam = pam;
    this.#password = Buffer.concat([password, Buffer.alloc(1)]);
    this.#callback = new JSCallback(
      (count: number, messages: Pointer, replies: Pointer) => this.#reply(count, messages, replies),
      { args: [T.i32, T.ptr, T.ptr, T.ptr], returns: T.i32 },
    );
  }

  get address(): Pointer {
    return addressOf(this.#callback);
  }

  close(): void {
    this.#callback.close();
    this.#password.fill(0);
  }

  #reply(count: number, messages: Pointer, replies: Pointer): number {
    const { read, toArrayBuffer, CString } = this.#pam.ffi;
    const prompts = Array.from({ length: count }, (_, i) => {
      const message = read.ptr(messages, i * POINTER_SIZE) as Pointer;
      const text = read.ptr(message, POINTER_SIZE) as Pointer;
      return { style: read.i32(message, 0), text: text ? String(new CString(text)) : "" };
    });
    for (const { style, text } of prompts) {
      if (style === PAM_ERROR_MSG) this.#recordError(text);
      else if (style !== PAM_PROMPT_ECHO_OFF && style !== PAM_TEXT_INFO) {
        this.errors.push(`unsupported PAM prompt: "${text}"`);
        return PAM_CONV_ERR;
      }
    }
    const responses = this.#pam.calloc(count, RESPONSE_SIZE);
    if (responses === null) return PAM_BUF_ERR;
    const memory = new DataView(toArrayBuffer(responses, 0, count * RESPONSE_SIZE));
    for (const [i, { style }] of prompts.entries()) {
      if (style !== PAM_PROMPT_ECHO_OFF) continue;
      const copy = this.#pam.strdup(this.#password);
      memory.setBigUint64(i * RESPONSE_SIZE, BigInt(copy ?? 0), true);
    }
    new DataView(toArrayBuffer(replies, 0, POINTER_SIZE)).setBigUint64(0, BigInt(responses), true);
    return PAM_SUCCESS;
  }

  #recordError(text: string): void {
    const password = this.#password.subarray(0, -1).toString();
    this.errors.push(password === "" ? text : text.replaceAll(password, "…"));
  }
}

/** Captures the failure delay. Without this callback PAM would sleep itself. */
class FailDelay {
  ms = 0;
  readonly #callback;

  constructor({ ffi: { JSCallback, FFIType: T } }: Pam) {
    const run = (status: number, microseconds: number) => {
      if (status !== PAM_SUCCESS) this.ms = Math.ceil(microseconds / 1000);
    };
    this.#callback = new JSCallback(run, { args: [T.i32, T.u32, T.ptr], returns: T.void });
  }

  get address(): Pointer {
    return addressOf(this.#callback);
  }

  close(): void {
    this.#callback.close();
  }
}

function addressOf({ ptr }: { readonly ptr: Pointer | null }): Pointer {
  if (ptr === null) throw new Error("a callback is closed");
  return ptr;
}
