"""An MCP server whose tool counts the calls of each session."""

import os
from collections import Counter

from mcp.server.mcpserver import Context, MCPServer

calls: Counter[str] = Counter()


async def count(context: Context) -> int:
    session = context.request_context.request.headers["mcp-session-id"]
    calls[session] += 1
    return calls[session]


server = MCPServer("counter", log_level="WARNING")
server.add_tool(count)
server.run("streamable-http", host="127.0.0.1", port=int(os.environ["PORT"]))
