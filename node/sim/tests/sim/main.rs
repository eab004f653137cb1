//! The simulator's tests. They are one program, because each program is optimised and linked by
//! itself.

mod ahead;
mod features;
mod found;
mod mutations;
mod parts;
mod phases;
mod placing;
mod precedence;
mod promises;
mod scenarios;
mod search;
mod spent;
mod stalling;
