"""Clients of asyncpg at the same time, which gives all its prepared statements the same names."""

import asyncio
import json
import sys

import asyncpg


async def work(client, lines):
    def say(step, value):
        lines.append(f"client {client} {step}: {value!r}")

    connection = await asyncpg.connect(server_settings={"application_name": f"asyncpg {client}"})
    try:
        # It looks for the type in the catalog.
        await connection.set_type_codec(
            "jsonb", encoder=json.dumps, decoder=json.loads, schema="pg_catalog"
        )
        await connection.execute(f"SET app.tenant = '{client}'")
        total = await connection.prepare(
            f"SELECT coalesce(sum(n), 0)::int + {client} FROM visits WHERE client = $1"
        )
        for turn in range(6):
            transaction = connection.transaction()
            await transaction.start()
            insert = "INSERT INTO visits VALUES ($1, $2, $3) RETURNING note"
            say("inserted", await connection.fetchval(insert, client, turn, f"{client} was here"))
            say("own write", await total.fetchval(client))
            await (transaction.rollback() if turn % 3 == 0 else transaction.commit())
            say("afterwards", await total.fetchval(client))
            say("json", await connection.fetchval("SELECT $1::jsonb", {"client": [client, turn]}))
        try:
            await connection.execute("INSERT INTO visits VALUES ($1, 1, 'again')", client)
        except asyncpg.PostgresError as error:
            say("again", (error.sqlstate, str(error)))
        await connection.copy_records_to_table(
            "visits", records=[(client, n, "copied") for n in range(100, 120)]
        )
        await connection.executemany(
            "INSERT INTO visits VALUES ($1, $2, $3)", [(client, n, "many") for n in range(200, 220)]
        )
        async with connection.transaction():
            query = "SELECT n FROM visits WHERE client = $1 ORDER BY n"
            say("cursor", [row["n"] async for row in connection.cursor(query, client, prefetch=7)])
        say("tenant", await connection.fetchval("SELECT current_setting('app.tenant')"))
        await connection.reset()
        say("after a reset", await connection.fetchval("SHOW application_name"))
    finally:
        await connection.close()


async def main():
    transcripts = [[] for _ in range(int(sys.argv[1]))]
    await asyncio.gather(*(work(client, lines) for client, lines in enumerate(transcripts)))
    for lines in transcripts:
        print("\n".join(lines))


asyncio.run(main())
