from datetime import datetime
from typing import Any

class RedisStorage:
    name: str
    conn: Any
    blocking: bool
    read_timeout: float
    queue_key: str
    schedule_key: str
    def __init__(self, name: str = ..., **options: Any) -> None: ...
    def convert_ts(self, ts: datetime) -> float: ...
