/**
 * A TCP load balancer that acts like a Kubernetes Service: established connections survive a change
 * of targets.
 */
import { connect, createServer, type Socket } from "node:net";
import { freePort, type Scope } from "./machine.ts";

type Target = { readonly host: string; readonly port: number };

export class Service {
  readonly host = "127.0.0.1";
  readonly port: number;
  targets: readonly Target[];
  #accepted = 0;
  readonly #sockets = new Set<Socket>();

  private constructor(port: number, targets: readonly Target[]) {
    this.port = port;
    this.targets = targets;
  }

  static async create(scope: Scope, ...targets: Target[]): Promise<Service> {
    const service = new Service(await freePort(), targets);
    const server = createServer((socket) => service.#accept(socket));
    await new Promise<void>((resolve) => server.listen(service.port, service.host, resolve));
    scope.defer(() => {
      server.close();
      for (const socket of service.#sockets) socket.destroy();
    });
    return service;
  }

  /** Silently discards all further data of the established connections. */
  blackhole(): void {
    for (const socket of this.#sockets) socket.unpipe().resume();
  }

  #accept(client: Socket): void {
    const target = this.targets[this.#accepted++ % this.targets.length];
    if (target === undefined) {
      client.destroy();
      return;
    }
    const server = connect(target.port, target.host);
    this.#forward(client, server);
    this.#forward(server, client);
  }

  #forward(from: Socket, to: Socket): void {
    this.#sockets.add(from);
    from.on("error", () => to.destroy()).on("close", () => this.#sockets.delete(from));
    from.setNoDelay().pipe(to);
  }
}
