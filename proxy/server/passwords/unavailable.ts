/** The error of a password file or command. */
import { AuthenticationFailed } from "../../../core/base/errors.ts";

/** An authentication failure, so that it never triggers a failover. `detail` has no secret. */
export class PasswordUnavailable extends AuthenticationFailed {
  constructor(detail: string) {
    super("could not get the server password", {
      detail,
      hint: "Check backend_password_file and backend_password_command.",
      sqlstate: "28000",
    });
  }
}
