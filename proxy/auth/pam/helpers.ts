/**
 * A pool of helper processes for PAM conversations, which block. Helpers are reused, or killed on
 * timeout.
 */
import { type ChildProcess, spawn } from "node:child_process";
import { setTimeout as delay } from "node:timers/promises";
import type { PamAnswer, PamQuestion } from "../../../core/auth/pam.ts";
import { clampDelay } from "../../../core/base/timer.ts";
import { ANSWER_DESCRIPTOR } from "./helper.ts";

/** The command that runs helper.ts. */
type HelperProgram = { readonly file: string; readonly args: readonly string[] };

/** Maximum concurrent conversations. */
const HELPERS_MAX = 16;
const IDLE_MS = 30_000;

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
  async ask(question: PamQuestion, limitMs: number): Promise<void> {
    const end = performance.now() + limitMs;
    const helper = await this.#take(limitMs);
    const answer = await helper.ask(question, end - performance.now());
    this.#release(helper);
    if (answer.ok) return;
    await delay(answer.delayMs, undefined, { ref: false });
    throw new Error(answer.reason);
  }

  close(): void {
    for (const helper of this.#all) helper.end();
  }

  #take(limitMs: number): Promise<Helper> | Helper {
    const idle = this.#idle.pop();
    if (idle !== undefined) return idle;
    if (this.#all.size < HELPERS_MAX) return this.#start();
    return new Promise((resolve, reject) => {
      const give = (helper: Helper) => {
        clearTimeout(timer);
        resolve(helper);
      };
      const timer = setTimeout(() => {
        this.#waiting.delete(give);
        reject(new Error(`PAM is busy with ${HELPERS_MAX} other clients`));
      }, clampDelay(limitMs));
      this.#waiting.add(give);
    });
  }

  #start(): Helper {
    const helper = new Helper(this.#program, () => {
      this.#all.delete(helper);
      this.#forgetIdle(helper);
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
    helper.rest(IDLE_MS, () => {
      this.#forgetIdle(helper);
      helper.end();
    });
  }

  #forgetIdle(helper: Helper): void {
    const at = this.#idle.indexOf(helper);
    if (at >= 0) this.#idle.splice(at, 1);
  }
}

/** One process, handling one request at a time. */
class Helper {
  readonly #child: ChildProcess;
  #answer: PromiseWithResolvers<PamAnswer> | undefined;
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
      this.#answer?.reject(new Error(`the process that speaks to PAM ${how}`));
      onEnd();
    };
    this.#child.once("exit", (code, signal) => end(`has ended with ${signal ?? code}`));
    this.#child.once("error", ({ message }) => end(`does not start: ${message}`));
    this.#child.stdin?.on("error", () => {}); // reported by the "exit" event
    this.#child.stdio[ANSWER_DESCRIPTOR]?.on("data", (chunk: Buffer) => this.#hear(String(chunk)));
  }

  ask(question: PamQuestion, limitMs: number): Promise<PamAnswer> {
    const answer = Promise.withResolvers<PamAnswer>();
    this.#answer = answer;
    this.rest(limitMs, () => {
      answer.reject(new Error("PAM does not answer in time"));
      this.end();
    });
    this.#child.stdin?.write(`${JSON.stringify(question)}\n`);
    return answer.promise;
  }

  #hear(text: string): void {
    this.#text += text;
    if (!this.#text.endsWith("\n")) return;
    clearTimeout(this.#timer);
    this.#answer?.resolve(JSON.parse(this.#text) as PamAnswer);
    this.#text = "";
  }

  /** Replaces the current request or idle timer. */
  rest(ms: number, wake: () => void): void {
    clearTimeout(this.#timer);
    this.#timer = setTimeout(wake, clampDelay(ms));
    this.#timer.unref();
  }

  end(): void {
    this.#child.kill("SIGKILL");
  }
}
