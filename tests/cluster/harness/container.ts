/**
 * Runs PostgreSQL in containers with testcontainers. Each has its own network, and is started from an image
 * that tests/cluster/postgres_image has made. The test's directory is mounted under the same path.
 * Otherwise such a server is used like a process of this machine.
 */
import { existsSync, readFileSync } from "node:fs";
import type { Container } from "dockerode";
import { type ProcessOptions, type Running, untilEnded, untilResponding } from "./machine.ts";

const { DOCKER_HOST, PGPOOL_TEST_IMAGE = "localhost/pgpool-test-postgres:latest" } = process.env;

/** Whether a container engine may be there: DOCKER_HOST is set, or there is the socket of one. */
const mayHaveEngine = (DOCKER_HOST ?? "") !== "" || existsSync("/var/run/docker.sock");

/** Is loaded only when it is needed, as it has hundreds of modules. */
async function testcontainers() {
  // Its helper container for cleaning up would have to be downloaded. The scopes of the tests clean up
  // instead. A server whose directory was removed ends by itself, with its container.
  Object.assign(process.env, { TESTCONTAINERS_RYUK_DISABLED: "true" });
  return await import("testcontainers");
}

/** The engine's client; undefined when none answers. */
async function engine() {
  if (!mayHaveEngine) return undefined;
  const { getContainerRuntimeClient } = await testcontainers();
  try {
    return (await getContainerRuntimeClient()).container.dockerode;
  } catch {
    return undefined; // a socket without a running engine
  }
}

/**
 * Runs a container with strict limits: as any user, and with only its volumes writable. It shares this
 * machine's network.
 */
export class StrictContainer implements AsyncDisposable {
  readonly #container: Container;

  private constructor(container: Container) {
    this.#container = container;
  }

  static async start(
    image: string,
    environment: Readonly<Record<string, string | number>>,
  ): Promise<StrictContainer> {
    const docker = await engine();
    if (docker === undefined) throw new Error("no container engine answers");
    const container = await docker.createContainer({
      Image: image,
      User: "4711",
      Env: Object.entries(environment).map(([name, value]) => `${name}=${value}`),
      HostConfig: { ReadonlyRootfs: true, CapDrop: ["ALL"], NetworkMode: "host" },
    });
    await container.start();
    return new StrictContainer(container);
  }

  /** Runs the health check of the image and returns its output. */
  async health(): Promise<string> {
    const exec = await this.#container.exec({ Cmd: ["container_health"], AttachStdout: true });
    const stream = await exec.start({ Tty: false });
    const chunks: Buffer[] = [];
    for await (const chunk of stream) chunks.push(Buffer.from(chunk));
    const output = Buffer.concat(chunks).subarray(8).toString().trim(); // without the header of the stream
    return `${(await exec.inspect()).ExitCode} ${output}`;
  }

  /** How it ended. */
  async stop(): Promise<string> {
    await this.#container.stop({ t: 20 });
    return endOf((await this.#container.inspect()).State.ExitCode);
  }

  async log(): Promise<string> {
    return (await this.#container.logs({ stdout: true, stderr: true })).toString("latin1");
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.#container.remove({ force: true, v: true });
  }
}

/** The image with PostgreSQL; undefined when there is no engine, or it lacks the image. */
export async function containerImage(): Promise<string | undefined> {
  try {
    await (await engine())?.getImage(PGPOOL_TEST_IMAGE).inspect();
  } catch {
    return undefined;
  }
  return mayHaveEngine ? PGPOOL_TEST_IMAGE : undefined;
}

export type ContainerOptions = ProcessOptions & {
  readonly image: string;
  /** The directory that is mounted under the same path inside the container. */
  readonly mount: string;
  /** The port inside the container, which this machine reaches under the same number. */
  readonly port?: number | undefined;
};

/** A server in a container. It writes its log into the mounted directory. */
export class ServerContainer implements Running {
  readonly name: string;
  readonly logPath: string;
  readonly pid: number;
  readonly ended: Promise<string>;
  readonly #kill: (signal: NodeJS.Signals) => Promise<void>;
  #end: string | undefined;

  private constructor(
    options: ContainerOptions,
    pid: number,
    exit: Promise<string>,
    kill: (signal: NodeJS.Signals) => Promise<void>,
  ) {
    this.name = options.name;
    this.logPath = options.logPath;
    this.pid = pid;
    this.#kill = kill;
    this.ended = exit.then((end) => {
      this.#end = end;
      return end;
    });
  }

  static async start(options: ContainerOptions): Promise<ServerContainer> {
    const { GenericContainer, Wait } = await testcontainers();
    const { image, mount, owner, port, logPath } = options;
    const begin = `echo started; exec "$@" >> '${logPath}' 2>&1`;
    let created = new GenericContainer(image)
      .withBindMounts([{ source: mount, target: mount }])
      .withWorkingDir(mount)
      .withAutoRemove(true)
      .withCommand(["sh", "-c", begin, "sh", ...options.argv])
      .withWaitStrategy(Wait.forLogMessage("started"));
    if (owner !== undefined) created = created.withUser(`${owner.uid}:${owner.gid}`);
    if (port !== undefined) created = created.withExposedPorts({ container: port, host: port });
    const id = (await created.start()).getId();
    const container = (await engine())?.getContainer(id);
    if (container === undefined) throw new Error("the container engine has gone");
    const exit = container.wait().then(
      async ({ StatusCode: code }: { readonly StatusCode: number }) => {
        await container.remove({ force: true }).catch(() => undefined); // it has removed itself
        return endOf(code);
      },
      () => "gone", // it had ended and was removed already
    );
    const { State } = await container.inspect();
    return new ServerContainer(options, State.Pid, exit, async (signal) => {
      await container.kill({ signal }).catch(() => undefined); // it has just ended
    });
  }

  get end(): string | undefined {
    return this.#end;
  }

  get running(): boolean {
    return this.#end === undefined;
  }

  log(): string {
    return existsSync(this.logPath) ? readFileSync(this.logPath, "utf8") : "";
  }

  signal(signal: NodeJS.Signals): void {
    if (this.running) void this.#kill(signal);
  }

  async stop(signal: NodeJS.Signals, deadlineMs = 30_000): Promise<string> {
    if (this.running) await this.#kill(signal);
    return await untilEnded(this, signal, deadlineMs, () => this.#kill("SIGKILL"));
  }

  untilReady(probe: () => Promise<boolean>, deadlineMs = 30_000): Promise<void> {
    return untilResponding(this, probe, deadlineMs);
  }
}

/** The exit codes for signals, as in a shell. */
const endOf = (code: number): string => (code > 128 ? `signal ${code - 128}` : `exit ${code}`);
