/** Saves which nodes an operator detached, because pgpool_status omits why a node is down. */
import type { BackendNode } from "../../../core/base/state.ts";
import type { StatusStore } from "../../../proxy/failover/controller.ts";

type NodeAddress = { readonly id: number; readonly hostname: string; readonly port: number };

const lineOf = ({ id, hostname, port }: NodeAddress): string => `${id} ${hostname} ${port}`;

/** File errors are ignored: their only effect is that `doctor` reports the node as failed. */
export class OperatorDetaches {
  readonly #store: StatusStore;
  readonly #atStartup: readonly string[];
  #saved: string;

  constructor(store: StatusStore) {
    this.#store = store;
    try {
      this.#saved = new TextDecoder().decode(store.read());
    } catch {
      this.#saved = "";
    }
    this.#atStartup = this.#saved.split("\n");
  }

  has(node: BackendNode): boolean {
    return node.wasDownAtStartup ? this.#atStartup.includes(lineOf(node)) : node.isRetired === true;
  }

  save(nodes: readonly NodeAddress[]): void {
    const text = nodes.map((node) => `${lineOf(node)}\n`).join("");
    if (text === this.#saved) return;
    try {
      if (text === "") this.#store.remove();
      else this.#store.write(text);
      this.#saved = text;
    } catch {
      // The next call retries.
    }
  }
}
