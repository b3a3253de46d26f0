import os

from sqlalchemy import create_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, sessionmaker

from wheelsched.outbox import Outbox

engine = create_engine(os.environ.get("DATABASE_URL", "sqlite:///shop.sqlite3"), pool_pre_ping=True)
Session = sessionmaker(engine)


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)
    email: Mapped[str]
    status: Mapped[str] = mapped_column(default="placed")


outbox = Outbox(engine)
outbox.define_table(Base.metadata)  # Alembic and create_all now see the outbox table
