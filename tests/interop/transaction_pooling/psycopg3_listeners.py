"""Prints the payload that each psycopg 3 listener receives."""

import sys

import psycopg

listeners = [psycopg.connect() for _ in range(int(sys.argv[1]))]
for conn in listeners:
    conn.execute("LISTEN jobs")
    conn.commit()
with psycopg.connect() as sender:
    sender.execute("NOTIFY jobs, 'job'")
for conn in listeners:
    print(next(conn.notifies()).payload)
    conn.close()
