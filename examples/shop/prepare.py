"""Creates the shop's tables.

cd examples
python -m shop.prepare
"""

from shop.database import Base, engine
from shop.jobs import app

if __name__ == "__main__":
    Base.metadata.create_all(engine)
    app.prepare()
