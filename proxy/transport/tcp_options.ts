/** Applies TCP keepalive and user timeout settings to all connections of a transport. */
import type { Conn, TcpOptions, Transport } from "./conn.ts";

/** The options belong to the socket, so they stay in effect when TLS starts. */
export function withTcpOptions(transport: Transport, options: TcpOptions): Transport {
  if (Object.values(options).every((value) => value === 0)) return transport;
  const configure = (conn: Conn): Conn => {
    if (conn.peer.kind === "tcp") conn.setTcpOptions?.(options);
    return conn;
  };
  const { raw } = transport;
  return {
    ...transport,
    listen: (address, onConn) => transport.listen(address, (conn) => onConn(configure(conn))),
    connect: async (target, limits) => configure(await transport.connect(target, limits)),
    ...(raw && {
      raw: {
        ...raw,
        open: (socket, onConn) => raw.open(socket, (conn) => onConn(configure(conn))),
      },
    }),
  };
}
