/** Records the results of a driver step by step as lines of text, to compare two runs. */

export class Transcript {
  readonly lines: string[] = [];

  /**
   * Records any values. Bytes, dates and big numbers are written so that different values have different
   * texts.
   */
  record(step: string, value: unknown): void {
    this.lines.push(`${step}: ${JSON.stringify(value, plain)}`);
  }

  /** Runs a function that must fail, and records the error. */
  async fails(step: string, work: () => Promise<unknown>): Promise<void> {
    try {
      this.record(step, { unexpected: await work() });
    } catch (error) {
      const { code, message, severity } = error as {
        code?: string;
        message?: string;
        severity?: string;
      };
      this.record(step, { code, message, severity });
    }
  }
}

function plain(this: unknown, key: string, value: unknown): unknown {
  // JSON.stringify has called toJSON before, so this reads the original value.
  const original = (this as Record<string, unknown>)[key];
  if (original instanceof Uint8Array) return `bytes ${Buffer.from(original).toString("hex")}`;
  if (original instanceof Date) return `date ${original.toISOString()}`;
  if (typeof value === "bigint") return `${value}n`;
  if (value === undefined) return "undefined";
  if (typeof value === "string" && value.length > 300) {
    return `${value.slice(0, 20)}… ${value.length} characters, hash ${Bun.hash(value)}`;
  }
  return value;
}
