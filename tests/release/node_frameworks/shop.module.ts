/** The same code as a NestJS module. It closes its database in the earliest of the shutdown hooks. */

import { Injectable, Module, type OnModuleDestroy } from "@nestjs/common";
import { database, markPaid, sendMail } from "./shop.js";

@Injectable()
export class ShopService implements OnModuleDestroy {
  readonly sendMail = sendMail;
  readonly markPaid = markPaid;

  async onModuleDestroy(): Promise<void> {
    await database.close();
  }
}

@Module({ providers: [ShopService], exports: [ShopService] })
export class ShopModule {}
