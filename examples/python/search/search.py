"""Keeps a full-text index in SQLite equal to the articles, through crashes and restores. In this folder:

    funk dev --feed 64 -- uvicorn search:app --port {port}

Then open http://127.0.0.1:8080/docs. The copies of this program share one file. On several machines, use a database server in the same way.
"""

import os
import sqlite3
from contextlib import closing
from dataclasses import dataclass
from typing import Annotated

from fastapi import FastAPI
from funk_cluster import ChangePage, Kind
from funk_cluster.fastapi import AsyncEntity, install

SCHEMA = """
    CREATE TABLE IF NOT EXISTS keys (id INTEGER PRIMARY KEY, key TEXT UNIQUE);
    CREATE VIRTUAL TABLE IF NOT EXISTS texts USING fts5(title, body);
    CREATE TABLE IF NOT EXISTS fence AS SELECT 0 AS epoch;
"""


@dataclass
class Article:
    title: str
    body: str


articles = Kind("article", Article)
app = FastAPI()
install(app, [articles])


def connect() -> closing[sqlite3.Connection]:
    database = sqlite3.connect(os.environ.get("SEARCH_DB", "search.db"), timeout=20)
    database.executescript(SCHEMA)
    return closing(database)


@articles.on_changes("search")
def update_index(page: ChangePage[Article]) -> None:
    """A page may arrive twice, so each statement sets or deletes, and none counts."""
    with connect() as database, database:
        # A node that was frozen must not overwrite what its successor has written.
        if not database.execute("UPDATE fence SET epoch = :epoch WHERE epoch <= :epoch", {"epoch": page.epoch}).rowcount:
            raise RuntimeError("another node has taken this handler over")
        if page.is_reset:
            database.execute("DELETE FROM texts")
            database.execute("DELETE FROM keys")
        for change in page.changes:
            if change.type in ("value", "deleted", "expired"):
                database.execute("DELETE FROM texts WHERE rowid = (SELECT id FROM keys WHERE key = ?)", [change.key])
                database.execute("DELETE FROM keys WHERE key = ?", [change.key])
            if article := change.value:
                id = database.execute("INSERT INTO keys (key) VALUES (?)", [change.key]).lastrowid
                database.execute("INSERT INTO texts (rowid, title, body) VALUES (?, ?, ?)", [id, article.title, article.body])


@app.put("/articles/{id}")
async def put(article: Annotated[AsyncEntity[Article], articles.keyed_by("id")], content: Article) -> None:
    article.set(content)


@app.delete("/articles/{id}")
async def delete(article: Annotated[AsyncEntity[Article], articles.keyed_by("id")]) -> None:
    article.delete()


@app.get("/search")
def search(phrase: str) -> dict[str, str]:
    """The titles of the best matches, by key."""
    quoted = '"' + phrase.replace('"', '""').replace("\0", " ") + '"'
    with connect() as database:
        return dict(database.execute("SELECT key, title FROM texts JOIN keys ON id = texts.rowid WHERE texts MATCH ? ORDER BY rank LIMIT 100", [quoted]))
