"""Sessions of SQLAlchemy's ORM at the same time, over asyncpg, whose statements it keeps prepared."""

import asyncio
import os
import sys

from sqlalchemy import Column, Integer, Text, func, select
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import declarative_base

Base = declarative_base()


class Visit(Base):
    __tablename__ = "visits"
    client = Column(Integer, primary_key=True)
    n = Column(Integer, primary_key=True)
    note = Column(Text)


async def work(engine, client, lines):
    def say(step, value):
        lines.append(f"client {client} {step}: {value!r}")

    total = select(func.count(), func.sum(Visit.n)).where(Visit.client == client)
    async with AsyncSession(engine, expire_on_commit=True) as session:
        for turn in range(6):
            visit = Visit(client=client, n=turn, note=f"{client} was here")
            session.add(visit)
            await session.flush()
            say("own write", tuple((await session.execute(total)).one()))
            if turn % 3 == 0:
                await session.rollback()
            else:
                await session.commit()
                await session.refresh(visit)
                say("read again", (visit.n, visit.note))
            say("afterwards", tuple((await session.execute(total)).one()))
            await session.commit()
        try:
            async with session.begin_nested():
                session.add(Visit(client=client, n=1, note="again"))
        except IntegrityError as error:
            say("again", error.orig.sqlstate)
        visit = (await session.execute(select(Visit).filter_by(client=client, n=2))).scalar_one()
        visit.note = "changed"
        await session.commit()
        notes = select(Visit.n, Visit.note).filter_by(client=client).order_by(Visit.n)
        say("notes", [tuple(row) for row in await session.execute(notes)])


async def main():
    count = int(sys.argv[1])
    where = f"{os.environ['PGHOST']}:{os.environ['PGPORT']}/{os.environ['PGDATABASE']}"
    url = f"postgresql+asyncpg://{os.environ['PGUSER']}@{where}"
    engine = create_async_engine(url, pool_size=count)
    transcripts = [[] for _ in range(count)]
    await asyncio.gather(*(work(engine, client, lines) for client, lines in enumerate(transcripts)))
    await engine.dispose()
    for lines in transcripts:
        print("\n".join(lines))


asyncio.run(main())
