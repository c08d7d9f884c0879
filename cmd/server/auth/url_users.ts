/**
 * The users that a `--url-file` has named. A secret manager alternates between users so that running
 * applications keep working, so each remains valid until the server rejects it.
 */
import type { ConfigInput } from "../../cli/load_config.ts";
import type { UrlLogin } from "./url_login.ts";

type User = UrlLogin & { readonly entry: string };

/** The URL's own entry comes first. */
export const ownEntryOf = ({ urlSetup }: ConfigInput): string =>
  urlSetup?.poolPasswd.match(/^[^\n]*\n/)?.[0] ?? "";

export class UrlUsers {
  readonly #users = new Map<string, User>();

  add(input: ConfigInput): void {
    const entry = ownEntryOf(input);
    if (input.urlSetup === undefined || entry === "") return;
    const { user, database } = input.urlSetup;
    this.#users.set(user, { user, database, entry });
  }

  /** False if the user has had another password since `previousOf` returned it. */
  remove(user: User): boolean {
    return this.#users.get(user.user) === user && this.#users.delete(user.user);
  }

  previousOf({ urlSetup }: ConfigInput): readonly User[] {
    return [...this.#users.values()].filter(({ user }) => user !== urlSetup?.user);
  }

  /** Gives `input` the pool_passwd entries of the previous users. */
  applyTo(input: ConfigInput): ConfigInput {
    if (input.urlSetup === undefined) return input;
    const entries = [ownEntryOf(input), ...this.previousOf(input).map(({ entry }) => entry)];
    return { ...input, urlSetup: { ...input.urlSetup, poolPasswd: entries.join("") } };
  }
}
