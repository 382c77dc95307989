"""A LangGraph conversation whose model says how many messages it has seen."""

from typing import Any

from fastapi import FastAPI
from funk_cluster.fastapi import AsyncEntity, FunkMiddleware
from funk_cluster.langgraph import FunkSaver
from langchain_core.messages import HumanMessage
from langgraph.graph import START, MessagesState, StateGraph


def model(state: MessagesState) -> dict[str, Any]:
    return {"messages": [("ai", f"{len(state['messages'])} {'word ' * 600}")]}


builder = StateGraph[MessagesState, None, MessagesState, MessagesState](MessagesState).add_node(model).add_edge(START, "model")
app = FastAPI()
app.add_middleware(FunkMiddleware)


@app.post("/threads/{thread}")
async def turn(entity: AsyncEntity, text: str) -> int:
    graph = builder.compile(checkpointer=FunkSaver(entity, atomic=True))
    state = await graph.ainvoke(MessagesState(messages=[HumanMessage(text)]), {"configurable": {"thread_id": entity.key}})
    return len(state["messages"])


@app.get("/threads/{thread}")
async def history(entity: AsyncEntity) -> list[str]:
    state = await builder.compile(checkpointer=FunkSaver(entity.snapshot)).aget_state({"configurable": {"thread_id": entity.key}})
    return [message.content for message in state.values["messages"]]
