/** Prompts for a password without echo. */
import { decodeText } from "../../core/wire/text.ts";

/** The parts of process.stdin and process.stderr that a prompt uses. */
export type Terminal = {
  readonly input: Pick<NodeJS.ReadStream, "isTTY" | "on" | "off" | "pause" | "resume"> & {
    setRawMode?(on: boolean): unknown;
  };
  readonly write: (text: string) => void;
  /** Called after Ctrl-C at the prompt. */
  readonly interrupt: () => void;
};

const processTerminal: Terminal = {
  input: process.stdin,
  write: (text) => process.stderr.write(text),
  interrupt: () => process.kill(process.pid, "SIGINT"),
};

const key = { interrupt: 0x03, end: 0x04, backspace: 0x08, newline: 0x0a, enter: 0x0d } as const;
const keyClear = 0x15;
const keyDelete = 0x7f;

export class PasswordPrompt {
  readonly #terminal: Terminal;
  #typeahead: number[] = [];
  #interrupted = false;

  constructor(terminal: Terminal = processTerminal) {
    this.#terminal = terminal;
  }

  /** Whether standard input is a terminal. */
  get possible(): boolean {
    return this.#terminal.input.isTTY === true;
  }

  /**
   * Returns the entered line without its newline. Invalid UTF-8 is preserved (core/wire/text.ts).
   * EOF ends the line.
   */
  async ask(prompt: string): Promise<string> {
    const { input, write, interrupt } = this.#terminal;
    this.#interrupted = false;
    write(prompt);
    input.setRawMode?.(true);
    try {
      return decodeText(Uint8Array.from(await this.#readLine()));
    } finally {
      input.setRawMode?.(false);
      input.pause();
      write("\n");
      if (this.#interrupted) interrupt(); // after restoring the terminal mode
    }
  }

  #readLine(): Promise<number[]> {
    const { input } = this.#terminal;
    const line: number[] = [];
    return new Promise((resolve) => {
      const finish = () => {
        input.off("data", onData);
        input.off("end", finish);
        resolve(line);
      };
      const onData = (chunk: Uint8Array) => {
        this.#typeahead.push(...chunk);
        if (this.#edit(line)) finish();
      };
      if (this.#edit(line)) return finish();
      input.on("data", onData);
      input.on("end", finish);
      input.resume();
    });
  }

  /** Applies the typed bytes to the line. Returns true at its end. */
  #edit(line: number[]): boolean {
    for (let byte = this.#typeahead.shift(); byte !== undefined; byte = this.#typeahead.shift()) {
      switch (byte) {
        case key.newline:
        case key.enter:
        case key.end:
          return true;
        case key.interrupt:
          this.#interrupted = true;
          return true;
        case key.backspace:
        case keyDelete:
          dropCharacter(line);
          break;
        case keyClear:
          line.length = 0;
          break;
        default:
          line.push(byte);
      }
    }
    return false;
  }
}

/** Removes the last character, which in UTF-8 may be several bytes. */
function dropCharacter(line: number[]): void {
  let byte = line.pop();
  while (byte !== undefined && (byte & 0xc0) === 0x80) byte = line.pop();
}
