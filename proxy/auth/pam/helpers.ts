/**
 * A pool of helper processes for PAM conversations, which block. Helpers are reused, or killed on
 * timeout.
 */
import { type ChildProcess, spawn } from "node:child_process";
import { setTimeout as delay } from "node:timers/promises";
import type { PamRequest, PamResponse } from "../../../core/auth/pam.ts";
import { clampDelay } from "../../../core/base/timer.ts";
import { RESPONSE_DESCRIPTOR } from "./helper.ts";

/** The command that runs helper.ts. */
type HelperProgram = { readonly file: string; readonly args: readonly string[] };

/** Maximum concurrent conversations. */
const HELPERS_MAX = 16;
const IDLE_TIMEOUT_MS = 30_000;

export class PamHelpers {
  readonly #program: HelperProgram;
  readonly #all = new Set<Helper>();
  /** Most recently used last. */
  readonly #idle: Helper[] = [];
  /** Clients waiting for a helper, in FIFO order. */
  readonly #waiting = new Set<(helper: Helper) => void>();

  constructor(program: HelperProgram) {
    this.#program = program;
  }

  /** Rejects on failure, with a reason meant for the log. */
  async authenticate(request: PamRequest, timeoutMs: number): Promise<void> {
    const end = performance.now() + timeoutMs;
    const helper = await this.#acquire(timeoutMs);
    const response = await helper.authenticate(request, end - performance.now());
    this.#release(helper);
    if (response.ok) return;
    await delay(response.delayMs, undefined, { ref: false });
    throw new Error(response.reason);
  }

  close(): void {
    for (const helper of this.#all) helper.end();
  }

  #acquire(timeoutMs: number): Promise<Helper> | Helper {
    const idle = this.#idle.pop();
    if (idle !== undefined) return idle;
    if (this.#all.size < HELPERS_MAX) return this.#start();
    return new Promise((resolve, reject) => {
      const onAcquired = (helper: Helper) => {
        clearTimeout(timer);
        resolve(helper);
      };
      const timer = setTimeout(() => {
        this.#waiting.delete(onAcquired);
        reject(new Error(`PAM is busy with ${HELPERS_MAX} other clients`));
      }, clampDelay(timeoutMs));
      this.#waiting.add(onAcquired);
    });
  }

  #start(): Helper {
    const helper = new Helper(this.#program, () => {
      this.#all.delete(helper);
      this.#removeIdle(helper);
      if (this.#waiting.size > 0) this.#release(this.#start());
    });
    this.#all.add(helper);
    return helper;
  }

  #release(helper: Helper): void {
    const [first] = this.#waiting;
    if (first !== undefined) {
      this.#waiting.delete(first);
      first(helper);
      return;
    }
    this.#idle.push(helper);
    helper.setTimer(IDLE_TIMEOUT_MS, () => {
      this.#removeIdle(helper);
      helper.end();
    });
  }

  #removeIdle(helper: Helper): void {
    const at = this.#idle.indexOf(helper);
    if (at >= 0) this.#idle.splice(at, 1);
  }
}

/** One process, handling one request at a time. */
class Helper {
  readonly #child: ChildProcess;
  #response: PromiseWithResolvers<PamResponse> | undefined;
  #timer: ReturnType<typeof setTimeout> | undefined;
  #text = "";

  constructor({ file, args }: HelperProgram, onEnd: () => void) {
    this.#child = spawn(file, args, {
      argv0: "pgpool",
      cwd: "/",
      // The output of PAM modules may contain a password.
      stdio: ["pipe", "ignore", "ignore", "pipe"],
    });
    const end = (how: string) => {
      clearTimeout(this.#timer);
      this.#response?.reject(new Error(`the PAM helper process ${how}`));
      onEnd();
    };
    this.#child.once("exit", (code, signal) => end(`exited with ${signal ?? code}`));
    this.#child.once("error", ({ message }) => end(`could not start: ${message}`));
    this.#child.stdin?.on("error", () => {}); // reported by the "exit" event
    this.#child.stdio[RESPONSE_DESCRIPTOR]?.on("data", (chunk: Buffer) =>
      this.#onData(String(chunk)),
    );
  }

  authenticate(request: PamRequest, timeoutMs: number): Promise<PamResponse> {
    const response = Promise.withResolvers<PamResponse>();
    this.#response = response;
    this.setTimer(timeoutMs, () => {
      response.reject(new Error("PAM authentication timed out"));
      this.end();
    });
    this.#child.stdin?.write(`${JSON.stringify(request)}\n`);
    return response.promise;
  }

  #onData(text: string): void {
    this.#text += text;
    if (!this.#text.endsWith("\n")) return;
    clearTimeout(this.#timer);
    this.#response?.resolve(JSON.parse(this.#text) as PamResponse);
    this.#text = "";
  }

  /** Replaces the current request or idle timer. */
  setTimer(ms: number, onTimeout: () => void): void {
    clearTimeout(this.#timer);
    this.#timer = setTimeout(onTimeout, clampDelay(ms));
    this.#timer.unref();
  }

  end(): void {
    this.#child.kill("SIGKILL");
  }
}
