/** What the overload benchmarks share: their interface and their clients. */
import type { Postgres } from "../../cluster/harness/postgres.ts";
import { RawClient } from "../../cluster/harness/raw_client.ts";
import { appLogin, host } from "../deployment.ts";

export type LoadContext = {
  readonly port: number;
  readonly pid: number;
  readonly primary: Postgres;
  readonly poolSize: number;
  /** Multiplies the size of the load. */
  readonly scale: number;
  readonly seconds: number;
};

/** By column title. */
export type Figures = Readonly<Record<string, number>>;

export type Load = {
  (context: LoadContext, clients: Clients): Promise<Figures>;
  /** Settings of pgpool that the load needs. */
  readonly conf?: readonly string[];
};

/** Only ends a run that hangs. */
const DEADLINE_MS = 120_000;

export const scaled = (count: number, scale: number): number => Math.ceil(count * scale);

export const inParallel = <T>(count: number, task: (n: number) => Promise<T>): Promise<T[]> =>
  Promise.all(Array.from({ length: count }, (_, n) => task(n)));

/** The open connections of one load. */
export class Clients {
  readonly #port: number;
  readonly #open = new Set<RawClient>();

  constructor(port: number) {
    this.#port = port;
  }

  /** Logs in with TLS and SCRAM. */
  async login(): Promise<RawClient> {
    const client = await RawClient.connect({ host, port: this.#port }, DEADLINE_MS);
    this.#open.add(client);
    try {
      if ((await client.requestTls()) !== "S") throw new Error("the pooler refused TLS");
      const { error } = await client.login(appLogin);
      if (error !== undefined) throw new Error(`login failed: ${error.M}`);
      return client;
    } catch (error) {
      this.close(client);
      throw error;
    }
  }

  close(client: RawClient): void {
    this.#open.delete(client);
    client.destroy();
  }

  [Symbol.dispose](): void {
    for (const client of this.#open) this.close(client);
  }
}
