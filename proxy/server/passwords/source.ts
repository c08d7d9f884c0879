/** Selects the passwords for a server login from the password file or the password command. */
import type { PgpassLogin } from "../../../core/auth/pgpass.ts";
import type { Log } from "../../../core/base/ports.ts";
import type { Config } from "../../../core/config/schema.ts";
import { GenerationalCache } from "../../util/generational_cache.ts";
import { PasswordCommand } from "./command.ts";
import { BackendPasswordFile } from "./file.ts";

const CACHE_SIZE_MAX = 10_000;

const keyOf = ({ host, port, user }: PgpassLogin): string => [host, port, user].join("\0");

export class PasswordSource {
  readonly #config: () => Config;
  readonly #pathOf: (name: string) => string;
  readonly #log: Log;
  readonly #commands = new GenerationalCache<PasswordCommand>({ countMax: CACHE_SIZE_MAX });
  /** The last password that each server accepted, in case the source turns wrong. */
  readonly #accepted = new GenerationalCache<string>({ countMax: CACHE_SIZE_MAX });
  readonly #warnedVersions = new GenerationalCache<string>({ countMax: CACHE_SIZE_MAX });
  #file: BackendPasswordFile | undefined;

  constructor(config: () => Config, pathOf: (name: string) => string, log: Log) {
    this.#config = config;
    this.#pathOf = pathOf;
    this.#log = log;
    this.#currentFile(); // reports a bad file at startup
  }

  /** Yields the current password, and an alternative after each rejection. */
  async *candidates(login: PgpassLogin): AsyncGenerator<string, undefined> {
    const accepted = this.#accepted.get(keyOf(login));
    const file = this.#currentFile();
    const current = file?.find(login);
    if (file !== undefined && current !== undefined) {
      // The file and the server cannot change at the same instant.
      const previous = file.findPrevious(login) ?? current;
      // Otherwise each connection would begin with a failed login until the server has the password.
      const first = this.#warnedVersions.get(keyOf(login)) === current ? accepted : current;
      const passwords = [...new Set([first ?? current, current, previous, accepted ?? current])];
      for (const password of passwords) {
        yield password;
        if (password === current)
          this.#warnOfRejection(`backend_password_file "${file.path}"`, login, current);
      }
      // Either may have changed between the attempts.
      const latest = file.find(login) ?? current;
      if (latest !== passwords.at(-1)) yield latest;
    } else if (this.#config().backend_password_command !== "") {
      const command = this.#commandFor(login);
      const cached = await command.get();
      const warn = () => this.#warnOfRejection("backend_password_command", login, accepted ?? "");
      yield cached;
      // Otherwise the token may just have expired.
      if (accepted !== undefined && accepted !== cached) {
        warn();
        yield accepted;
      }
      const renewed = await command.renew();
      if (renewed !== (accepted ?? cached)) yield renewed;
      warn();
    }
  }

  recordAccepted(login: PgpassLogin, password: string): void {
    this.#accepted.set(keyOf(login), password);
  }

  /** The server's error does not name the source. Warns once until `version` changes. */
  #warnOfRejection(source: string, login: PgpassLogin, version: string): void {
    if (this.#warnedVersions.get(keyOf(login)) === version) return;
    this.#warnedVersions.set(keyOf(login), version);
    const { host, port, user } = login;
    this.#log.write(
      "WARNING",
      `server ${host}:${port} rejected user "${user}" with the password from ${source}`,
    );
  }

  #currentFile(): BackendPasswordFile | undefined {
    const name = this.#config().backend_password_file;
    if (name === "") return undefined;
    const path = this.#pathOf(name);
    if (this.#file?.path !== path) this.#file = new BackendPasswordFile(path, this.#log);
    return this.#file;
  }

  #commandFor(login: PgpassLogin): PasswordCommand {
    const key = [this.#config().backend_password_command, keyOf(login)].join("\0");
    const command = this.#commands.get(key) ?? new PasswordCommand(this.#config, login, this.#log);
    this.#commands.set(key, command);
    return command;
  }
}
