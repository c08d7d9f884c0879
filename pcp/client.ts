/** The client used by all pcp programs. Error messages match Pgpool-II's library. */

import { connect as connectSocket, type Socket } from "node:net";
import { pcpMd5 } from "../core/auth/password.ts";
import { PgpoolError } from "../core/base/errors.ts";
import { PCP_NAME_SIZE_MAX, pcpResponse } from "../core/pcp/auth.ts";
import { frameOf, type PcpFrame, replySplitter } from "../core/pcp/frame.ts";
import { decodeReport, type PcpReply, type PcpReport, ReplyReader } from "../core/pcp/reply.ts";
import {
  encodeRequest,
  type PcpRequest,
  replyTypeCode,
  requestTypeCode,
} from "../core/pcp/request.ts";
import { encodeText } from "../core/wire/text.ts";

/** The server has refused the request, or could not be reached. */
export class PcpFailure extends PgpoolError {
  /** The server's error; undefined when it could not be reached. */
  readonly report: PcpReport | undefined;

  constructor(message: string, report?: PcpReport) {
    super(message, { detail: report?.detail });
    this.report = report;
  }

  /** The text that Pgpool-II's programs print. */
  get text(): string {
    if (this.message === UNKNOWN) return `${UNKNOWN}\n`;
    if (this.report === undefined) return `ERROR: ${this.message}\n`;
    const { severity, message, detail } = this.report;
    return `${severity}:  ${message}\n${detail === undefined ? "" : `DETAIL:  ${detail}\n`}\n`;
  }
}

/** The error for an unexpected response. */
const UNKNOWN = "Unknown Error";

export type PcpTarget =
  | { readonly kind: "tcp"; readonly host: string; readonly port: number }
  | { readonly kind: "unix"; readonly path: string };

type PcpClientOptions = {
  /** Receives a line for each frame, which the programs print with `-d`. */
  readonly trace?: ((line: string) => void) | undefined;
  /** Closes the connection when it is aborted. */
  readonly signal?: AbortSignal;
};

export class PcpClient {
  readonly #socket: Socket;
  readonly #trace: (line: string) => void;
  readonly #splitter = replySplitter();
  /** Set while a frame is awaited. */
  #wake: (() => void) | undefined;
  #ended = false;

  private constructor(socket: Socket, options: PcpClientOptions) {
    this.#socket = socket;
    this.#trace = options.trace ?? (() => {});
    socket.on("data", (chunk: Buffer) => {
      this.#splitter.push(chunk);
      this.#wake?.();
    });
    socket.on("error", () => socket.destroy()); // the pending read reports the failure
    socket.on("close", () => {
      this.#ended = true;
      this.#wake?.();
    });
  }

  /** @throws PcpFailure */
  static async connect(target: PcpTarget, options: PcpClientOptions = {}): Promise<PcpClient> {
    const socket = target.kind === "tcp" ? connectSocket(target) : connectSocket(target.path);
    await new Promise<void>((resolve, reject) => {
      options.signal?.addEventListener("abort", () => {
        reject(timeoutFailure(target));
        socket.destroy();
      });
      socket.once("connect", resolve);
      socket.once("error", (error) => reject(connectFailure(target, error)));
    });
    socket.setNoDelay(true);
    socket.removeAllListeners("error");
    return new PcpClient(socket, options);
  }

  /** @throws PcpFailure if authentication fails */
  async login(user: string, password: Uint8Array): Promise<void> {
    if (encodeText(user).length >= PCP_NAME_SIZE_MAX) {
      throw new PcpFailure("PCP authorization failed. username too long.");
    }
    const { body: salt } = await this.#exchange({ kind: "salt" });
    const response = pcpResponse(pcpMd5(password), user, salt);
    await this.#exchange({ kind: "authenticate", user, response });
  }

  /** @throws PcpFailure, with the server's error if it rejected the request */
  async request(request: PcpRequest): Promise<PcpReply> {
    this.#send(request, true);
    const reader = new ReplyReader();
    for (;;) {
      const frame = await this.#receive(replyTypeCode(request));
      const response = decodeOrFail(() => reader.add(frame));
      if (response !== undefined) return response;
    }
  }

  /** Sends the disconnect message and closes. */
  close(): void {
    if (this.#socket.writable) this.#send({ kind: "disconnect" }, true);
    this.#socket.end();
    // The program must not wait for further messages of the server.
    this.#socket.destroySoon();
  }

  /** Closes the connection without a message. */
  destroy(): void {
    this.#socket.destroy();
  }

  async #exchange(request: PcpRequest): Promise<PcpFrame> {
    this.#send(request, false);
    return await this.#receive(replyTypeCode(request));
  }

  #send(request: PcpRequest, traced: boolean): void {
    const bytes = encodeRequest(request);
    this.#socket.write(bytes);
    if (traced)
      this.#trace(`DEBUG: send: tos="${requestTypeCode(request)}", len=${bytes.length - 1}`);
  }

  /** The next response frame. Notices are skipped. */
  async #receive(letter: string): Promise<PcpFrame> {
    for (;;) {
      const frame = await this.#frame();
      this.#trace(`DEBUG: recv: tos="${frame.typeCode}", len=${frame.body.length + 4}`);
      if (frame.typeCode === letter) return frame;
      if (frame.typeCode === "N") continue;
      if (frame.typeCode !== "E") throw new PcpFailure(UNKNOWN);
      const report = decodeReport(frame);
      throw new PcpFailure(report.message, report);
    }
  }

  async #frame(): Promise<PcpFrame> {
    for (;;) {
      const piece = decodeOrFail(() => this.#splitter.next());
      if (piece !== undefined) return frameOf(piece);
      if (this.#ended) throw new PcpFailure("unable to read data from socket.");
      await new Promise<void>((resolve) => {
        this.#wake = resolve;
      });
      this.#wake = undefined;
    }
  }
}

/** Converts an invalid message to a `PcpFailure`. */
function decodeOrFail<T>(read: () => T): T {
  try {
    return read();
  } catch (error) {
    if (!(error instanceof PgpoolError)) throw error;
    const { message, detail } = error;
    throw new PcpFailure(detail === undefined ? message : `${message}: ${detail}`);
  }
}

/** The texts of strerror(3) for frequent errors. */
const errnoMessages: { readonly [code: string]: string } = {
  ECONNREFUSED: "Connection refused",
  ECONNRESET: "Connection reset by peer",
  EACCES: "Permission denied",
  ENOENT: "No such file or directory",
  EHOSTUNREACH: "No route to host",
  ENETUNREACH: "Network is unreachable",
  ETIMEDOUT: "Connection timed out",
  ENOTSOCK: "Connection refused",
};

export const timeoutFailure = (target: PcpTarget): PcpFailure =>
  connectFailure(target, new Error("timeout expired"));

function connectFailure(target: PcpTarget, error: Error): PcpFailure {
  const first = error instanceof AggregateError ? (error.errors[0] as Error) : error;
  const { code = "" } = first as { readonly code?: string };
  if (target.kind === "unix") {
    const reason = errnoMessages[code] ?? first.message;
    return new PcpFailure(`connection to socket "${target.path}" failed with error "${reason}"`);
  }
  if (["ENOTFOUND", "EAI_AGAIN", "EAI_NONAME", "DNS_ENOTFOUND"].includes(code)) {
    return new PcpFailure('getaddrinfo failed "Name or service not known"');
  }
  const reason = errnoMessages[code] ?? first.message;
  return new PcpFailure(`connection to host "${target.host}" failed with error "${reason}"`);
}
