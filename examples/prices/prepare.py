"""Creates the table and the subscription before the first change.

cd examples && python -m prices.prepare
"""

from sqlalchemy import text

from prices.database import SCHEMA, app, engine
from prices.forward import workers

if __name__ == "__main__":
    with engine.begin() as connection:
        connection.execute(text(SCHEMA))
    workers.prepare(app.mq)
