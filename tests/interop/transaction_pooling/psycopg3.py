"""Clients of psycopg 3 at the same time: statements that it prepares, pipelines, COPY."""

import asyncio
import sys

import psycopg

INSERT = "INSERT INTO visits VALUES (%s, %s, %s) RETURNING note"


async def work(client, lines):
    def say(step, value):
        lines.append(f"client {client} {step}: {value!r}")

    connection = await psycopg.AsyncConnection.connect(
        autocommit=True, prepare_threshold=0, application_name=f"psycopg {client}"
    )
    async with connection:

        async def rows(sql, *values):
            return await (await connection.execute(sql, values)).fetchall()

        await connection.execute(f"SET app.tenant = '{client}'")
        for turn in range(6):
            async with connection.transaction(force_rollback=turn % 3 == 0):
                say("inserted", await rows(INSERT, client, turn, f"{client} was here"))
                say("own write", await rows("SELECT sum(n) FROM visits WHERE client = %s", client))
            say("afterwards", await rows("SELECT sum(n) FROM visits WHERE client = %s", client))
            async with connection.pipeline():
                cursors = [
                    await connection.execute(f"SELECT %s::int * {client}", (i,)) for i in range(5)
                ]
                say("pipeline", [await cursor.fetchone() for cursor in cursors])
        try:
            await rows(INSERT, client, 1, "again")
        except psycopg.Error as error:
            say("again", (error.sqlstate, str(error)))
        async with connection.cursor() as cursor:
            async with cursor.copy("COPY visits FROM STDIN") as copy:
                for n in range(100, 120):
                    await copy.write_row((client, n, "copied"))
            await cursor.executemany(INSERT, [(client, n, "many") for n in range(200, 220)])
        async with connection.transaction(), connection.cursor("named") as cursor:
            cursor.itersize = 7
            await cursor.execute("SELECT n FROM visits WHERE client = %s ORDER BY n", (client,))
            say("server-side cursor", [n async for (n,) in cursor])
        say("tenant", await rows("SELECT current_setting('app.tenant')"))
        say("name", await rows("SHOW application_name"))


async def main():
    transcripts = [[] for _ in range(int(sys.argv[1]))]
    await asyncio.gather(*(work(client, lines) for client, lines in enumerate(transcripts)))
    for lines in transcripts:
        print("\n".join(lines))


asyncio.run(main())
